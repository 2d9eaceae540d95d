//! Starts a program after a list of system calls, as posix_spawn(3) does, but as another user and without waiting for the child.
//!
//! The child shares the caller's memory until its execve(2), so no page table is copied and no page is faulted in again. It runs
//! beside the caller, and so makes only calls that were prepared for it, without the C library. A change of user makes the memory
//! undumpable, so the user cannot trace the child (ptrace(2), "Ptrace access mode checking").

use nix::errno::Errno;
use nix::sys::signal::{SigSet, SigmaskHow};
use std::ffi::{OsStr, c_void};
use std::mem::{ManuallyDrop, MaybeUninit};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

const STACK: usize = 32 << 10;
/// The descriptor that an open gets when all but the standard streams are closed.
const OPENED: usize = 3;

struct Call {
    number: libc::c_long,
    arguments: [usize; 4],
    /// The words for its failure, and the place in [`Spawn::kept`] of the path that they name.
    what: (&'static str, Option<usize>),
    role: Role,
}

/// What the failure of a call means.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// The machine cannot set the process up.
    SetUp,
    /// A path that the user has named cannot be used.
    UsersPath,
    /// The child goes on.
    Optional,
}

/// The calls of a child, in their order.
#[derive(Default)]
pub struct Spawn {
    calls: Vec<Call>,
    /// The memory to which the calls point. The kernel needs no alignment of it.
    kept: Vec<Vec<u8>>,
    /// The address of a variable that the child completes.
    own_variable: Option<usize>,
    /// The place of the call that has failed, plus one, and below it the error's number. The highest bit: no execve(2) has worked.
    failure: AtomicU64,
}

/// A child that was started. Its memory is leaked unless it is waited for.
pub struct Spawned {
    /// Its PID.
    pub pid: i32,
    /// The calls and the stack, which the child uses until its execve(2).
    shared: ManuallyDrop<(NonNull<Spawn>, Vec<MaybeUninit<u8>>)>,
}

/// Why a child has not got to its program.
#[derive(Debug, Clone)]
pub struct Failure {
    /// The call in words, such as `cannot open /x`.
    pub what: String,
    /// Its error.
    pub errno: Errno,
    /// The call was about the working directory, a stream or the program, and not about the set-up of the process.
    pub is_of_users_path: bool,
}

fn bytes_of(words: impl IntoIterator<Item = usize>) -> Vec<u8> {
    words.into_iter().flat_map(usize::to_ne_bytes).collect()
}

impl Spawn {
    fn keep(&mut self, mut bytes: Vec<u8>) -> usize {
        let address = bytes.as_mut_ptr() as usize;
        self.kept.push(bytes);
        address
    }

    fn call(&mut self, what: &'static str, number: libc::c_long, arguments: &[usize]) -> &mut Spawn {
        self.calls.push(Call {
            number,
            arguments: std::array::from_fn(|at| arguments.get(at).copied().unwrap_or(0)),
            what: (what, None),
            role: Role::SetUp,
        });
        self
    }

    /// Gives the last call another role.
    fn in_role(&mut self, role: Role) -> &mut Spawn {
        if let Some(call) = self.calls.last_mut() {
            call.role = role;
        }
        self
    }

    /// A call whose first argument is a path.
    fn call_on(
        &mut self,
        what: &'static str,
        number: libc::c_long,
        path: &Path,
        [second, third]: [usize; 2],
    ) -> &mut Spawn {
        let path = self.keep([path.as_os_str().as_bytes(), b"\0"].concat());
        self.calls.push(Call {
            number,
            arguments: [path, second, third, 0],
            what: (what, Some(self.kept.len() - 1)),
            role: Role::SetUp,
        });
        self
    }

    fn write(&mut self, what: &'static str, fd: usize, bytes: &[u8]) -> &mut Spawn {
        let start = self.keep(bytes.to_vec());
        self.call(what, libc::SYS_write, &[fd, start, bytes.len()])
    }

    /// Enters a control group by its file of tasks or processes, which stays open until the start.
    pub fn enter_group(&mut self, file: BorrowedFd<'_>) -> &mut Spawn {
        self.write("cannot enter its control group", file.as_raw_fd() as usize, b"0")
    }

    /// Begins a session, with the nice value 0.
    pub fn begin_session(&mut self) -> &mut Spawn {
        const WHAT: &str = "cannot begin a session";
        self.call(WHAT, libc::SYS_setsid, &[]).call(WHAT, libc::SYS_setpriority, &[])
    }

    /// Gives the program a variable that has its PID behind this `NAME=`.
    pub fn tell_pid(&mut self, name: &str) -> &mut Spawn {
        const DIGITS: usize = 10;
        let (link, variable) =
            (self.keep(b"/proc/self\0".into()), self.keep([name.as_bytes(), &[0; DIGITS + 1]].concat()));
        self.own_variable = Some(variable);
        self.call("cannot find its PID", libc::SYS_readlink, &[link, variable + name.len(), DIGITS])
    }

    /// See umask(2).
    pub fn umask(&mut self, mask: u32) -> &mut Spawn {
        self.call("cannot set its umask", libc::SYS_umask, &[mask as usize])
    }

    /// Copies a descriptor to a standard stream.
    pub fn copy(&mut self, from: i32, to: i32) -> &mut Spawn {
        self.call("cannot set its streams", libc::SYS_dup2, &[from as usize, to as usize])
    }

    /// Makes the standard input the controlling terminal.
    pub fn take_terminal(&mut self) -> &mut Spawn {
        self.call("cannot take its terminal", libc::SYS_ioctl, &[0, libc::TIOCSCTTY as usize])
    }

    /// See setrlimit(2).
    pub fn limit(&mut self, resource: u32, soft: u64, hard: u64) -> &mut Spawn {
        let limit = self.keep(bytes_of([soft as usize, hard as usize]));
        self.call("cannot set its limits", libc::SYS_setrlimit, &[resource as usize, limit])
    }

    /// Closes all descriptors but the standard streams, and becomes a user for good, with a session keyring of its own.
    ///
    /// Root makes that keyring, because a user may have only 200 keys. The user's keyring is linked to it, as pam_keyinit(8) does. A
    /// kernel or a container without keys refuses both calls, and then there is no keyring to share either.
    pub fn become_user(&mut self, uid: u32, gid: u32, groups: &[u32]) -> &mut Spawn {
        const WHAT: &str = "cannot become its user";
        let list = self.keep(groups.iter().flat_map(|group| group.to_ne_bytes()).collect());
        let [user, session] =
            [libc::KEY_SPEC_USER_KEYRING, libc::KEY_SPEC_SESSION_KEYRING].map(|id| id as usize);
        self.call(WHAT, libc::SYS_keyctl, &[libc::KEYCTL_JOIN_SESSION_KEYRING as usize])
            .in_role(Role::Optional);
        self.call(WHAT, libc::SYS_close_range, &[OPENED, u32::MAX as usize]).call(
            WHAT,
            libc::SYS_setgroups,
            &[groups.len(), list],
        );
        self.call(WHAT, libc::SYS_setresgid, &[gid as usize; 3]).call(
            WHAT,
            libc::SYS_setresuid,
            &[uid as usize; 3],
        );
        self.call(WHAT, libc::SYS_keyctl, &[libc::KEYCTL_LINK as usize, user, session])
            .in_role(Role::Optional)
    }

    /// See chdir(2).
    pub fn enter_folder(&mut self, path: &Path) -> &mut Spawn {
        self.call_on("cannot enter", libc::SYS_chdir, path, [0; 2]).in_role(Role::UsersPath)
    }

    /// Makes a private file with these contents, or else a private folder. This follows [`Spawn::become_user`].
    pub fn make(&mut self, path: &Path, contents: Option<&[u8]>) -> &mut Spawn {
        const WHAT: &str = "cannot write a temporary file";
        let Some(contents) = contents else {
            return self.call_on("cannot make", libc::SYS_mkdir, path, [0o700, 0]);
        };
        self.call_on(
            "cannot make",
            libc::SYS_open,
            path,
            [(libc::O_WRONLY | libc::O_CREAT | libc::O_EXCL) as usize, 0o700],
        );
        self.write(WHAT, OPENED, contents).call(WHAT, libc::SYS_close, &[OPENED])
    }

    /// Opens a file as a standard stream. This follows [`Spawn::become_user`].
    pub fn open(&mut self, path: &Path, flags: i32, to: i32) -> &mut Spawn {
        self.call_on("cannot open", libc::SYS_open, path, [(flags | libc::O_NOCTTY) as usize, 0o666])
            .in_role(Role::UsersPath);
        self.copy(OPENED as i32, to).call("cannot set its streams", libc::SYS_close, &[OPENED])
    }

    /// A list of strings as execve(2) takes it. `last`: the address of a further one.
    fn keep_list<'a>(&mut self, words: impl Iterator<Item = &'a [u8]>, last: Option<usize>) -> usize {
        let (mut text, mut offsets) = (Vec::new(), Vec::new());
        for word in words {
            offsets.push(text.len());
            text.extend_from_slice(word);
            text.push(0);
        }
        let start = self.keep(text);
        self.keep(bytes_of(offsets.into_iter().map(|offset| start + offset).chain(last).chain([0])))
    }

    /// Starts the child, which ends with 127 or 126 if it cannot run its program, and with 1 after any other failure. The program is
    /// looked up in the `PATH` among `variables`. Returns also a pidfd of the child.
    pub fn start(mut self, words: &[&OsStr], variables: &[&[u8]]) -> Result<(Spawned, OwnedFd), Errno> {
        let (default, none) = (self.keep(vec![0; 32]), self.keep(vec![0; 8]));
        // Rust's runtime has changed the actions of these.
        for signal in [libc::SIGPIPE, libc::SIGSEGV, libc::SIGBUS] {
            self.call("cannot reset its signals", libc::SYS_rt_sigaction, &[signal as usize, default, 0, 8]);
        }
        self.call(
            "cannot reset its signals",
            libc::SYS_rt_sigprocmask,
            &[libc::SIG_SETMASK as usize, none, 0, 8],
        );
        let lists = [
            self.keep_list(words.iter().map(|word| word.as_bytes()), None),
            self.keep_list(variables.iter().copied(), self.own_variable),
        ];
        let program = words.first().copied().unwrap_or_default();
        self.keep([program.as_bytes(), b"\0"].concat());
        let (named, path) =
            (self.kept.len() - 1, variables.iter().find_map(|variable| variable.strip_prefix(b"PATH=")));
        let folders = if program.is_empty() || program.as_bytes().contains(&b'/') {
            b""
        } else {
            path.unwrap_or(b"/usr/bin:/bin")
        };
        for folder in folders.split(|byte| *byte == b':') {
            self.call_on(
                "cannot run",
                libc::SYS_execve,
                &Path::new(OsStr::from_bytes(folder)).join(program),
                lists,
            )
            .in_role(Role::UsersPath);
            self.calls.last_mut().into_iter().for_each(|call| call.what.1 = Some(named));
        }
        let before = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
        let (shared, mut stack, mut pidfd) =
            (NonNull::from(Box::leak(Box::new(self))), Vec::with_capacity(STACK), -1);
        let flags = libc::CLONE_VM | libc::CLONE_PIDFD | libc::SIGCHLD;
        // SAFETY: the stack and the calls stay as they are until the child has been waited for, and the wrapper aligns the stack. The
        // child runs only `make_calls`, with all signals blocked until their actions are the default ones.
        let pid = unsafe {
            libc::clone(
                make_calls,
                stack.spare_capacity_mut().as_mut_ptr_range().end.cast(),
                flags,
                shared.as_ptr().cast(),
                &raw mut pidfd,
            )
        };
        let (started, spawned) =
            (Errno::result(pid), Spawned { pid, shared: ManuallyDrop::new((shared, stack)) });
        let _ = before.thread_set_mask();
        match started {
            Ok(_) => Ok((spawned, crate::fd::own(pidfd))),
            Err(errno) => {
                // SAFETY: there is no child.
                unsafe { spawned.free() };
                Err(errno)
            }
        }
    }
}

/// The child. It must not allocate, panic, or touch `errno`, all of which are the parent's.
extern "C" fn make_calls(spawn: *mut c_void) -> i32 {
    // SAFETY: `Spawn::start` passes a `Spawn` that outlives the child's use of it.
    let spawn = unsafe { &*spawn.cast::<Spawn>() };
    let mut status = 127;
    for (at, Call { number, arguments: [first, second, third, fourth], role, .. }) in
        (1u64..).zip(&spawn.calls)
    {
        let result: isize;
        // SAFETY: each pointer leads into `kept`, only a variable there is written to, which the parent does not touch, and
        // the kernel changes only these registers.
        unsafe {
            std::arch::asm!("syscall", inlateout("rax") *number => result, in("rdi") *first, in("rsi") *second, in("rdx") *third,
                in("r10") *fourth, lateout("rcx") _, lateout("r11") _, options(nostack));
        }
        let errno = match result {
            _ if *role == Role::Optional => continue,
            ..0 => result.wrapping_neg() as i32,
            written if *number == libc::SYS_write && written as usize != *third => libc::ENOSPC,
            _ => continue,
        };
        // A program that was found tells more than the folders that lack it.
        let is_absent = errno == libc::ENOENT || errno == libc::ENOTDIR;
        if status == 127 || !is_absent {
            spawn.failure.store(at << 32 | errno as u64, SeqCst);
        }
        if *number != libc::SYS_execve {
            return 1;
        }
        status = if is_absent { status } else { 126 };
    }
    // Without this bit, the failure is that of a folder before the one that has the program.
    spawn.failure.fetch_or(1 << 63, SeqCst);
    status
}

impl Spawned {
    /// # Safety
    /// No child uses the memory.
    unsafe fn free(self) -> Spawn {
        let (shared, _stack) = ManuallyDrop::into_inner(self.shared);
        // SAFETY: the pointer is that of a leaked box, which nobody else uses.
        *unsafe { Box::from_raw(shared.as_ptr()) }
    }

    /// Waits for the child's end. Returns its raw status, and why it has not got to its program.
    pub fn wait(self) -> Result<(i32, Option<Failure>), Errno> {
        let status = crate::wait::child(self.pid)?;
        // SAFETY: the child has ended.
        let spawn = unsafe { self.free() };
        let noted = spawn.failure.into_inner();
        let call = ((noted >> 32) as usize & 0x7fff_ffff).checked_sub(1).and_then(|at| spawn.calls.get(at));
        let failure = call.filter(|call| call.number != libc::SYS_execve || noted >> 63 == 1).map(
            |Call { what: (what, path), role, .. }| {
                let path = path.map(|at| {
                    format!(" {}", String::from_utf8_lossy(&spawn.kept[at]).trim_end_matches('\0'))
                });
                Failure {
                    what: format!("{what}{}", path.unwrap_or_default()),
                    errno: Errno::from_raw(noted as i32),
                    is_of_users_path: *role == Role::UsersPath,
                }
            },
        );
        Ok((status, failure))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(spawn: Spawn, words: &[&str]) -> (i32, Option<String>) {
        let words: Vec<&OsStr> = words.iter().map(OsStr::new).collect();
        let (child, _) =
            spawn.start(&words, &[b"PATH=/nowhere:/usr/bin:/bin:/nowhere", b"STATUS=127"]).expect("started");
        let (status, failure) = child.wait().expect("ended");
        (libc::WEXITSTATUS(status), failure.map(|failure| format!("{}: {:?}", failure.what, failure.errno)))
    }

    #[test]
    fn a_child_is_told_its_own_pid() {
        let mut spawn = Spawn::default();
        spawn.tell_pid("OWN=");
        assert_eq!(run(spawn, &["sh", "-c", "test \"$OWN $STATUS\" = \"$$ 127\""]), (0, None));
    }

    #[test]
    fn a_child_runs_its_program_or_tells_which_call_has_failed() {
        assert_eq!(run(Spawn::default(), &["sh", "-c", "exit $STATUS"]), (127, None));
        assert_eq!(
            run(Spawn::default(), &["no-such-program"]),
            (127, Some("cannot run no-such-program: ENOENT".into()))
        );
        assert_eq!(
            run(Spawn::default(), &["/etc/passwd"]),
            (126, Some("cannot run /etc/passwd: EACCES".into()))
        );
        let mut spawn = Spawn::default();
        spawn.enter_folder("/nowhere".as_ref());
        assert_eq!(run(spawn, &["true"]), (1, Some("cannot enter /nowhere: ENOENT".into())));
    }
}
