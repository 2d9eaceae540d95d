//! The system calls of a guest that its host must not answer.
//!
//! A guest away from home computes and uses files; calls that are not listed here are native. Listed are
//! calls that would change who the guest is or whom it knows; calls that need a process, descriptor or memory
//! that cannot come home yet; calls that act on the whole machine; and calls that would silently give a wrong
//! answer on another node.
//!
//! The deputy keeps its own credentials and personality, so these are changed at home too.
//! Calls that act on a process of the same subtree are made here, as that
//! process is here too. Children are made here, and run their programs here. They have no deputy that would keep
//! anything, so they may do more than the processes that have come ([`What::Own`]). A filter cannot see arguments
//! that are only in memory (paths, structures).

use super::caller::inner_id;
use What::{
    Affinity, Clone3, Control, CopyBytes, Exec, FileSystem, Flush, Fork, HomeSocket, Ids, Ioctl, Ipc, Link,
    Lock, Map, Network, NewWatcher, Own, OwnSelf, OwnThread, ParentPid, ProcessGroup, ProtectionKey, Queue,
    Relative, Retreat, Session, SetOption, Settings, Splice, Uring, Watch,
};
use When::{
    Always, Device, DeviceRequest, HasAddress, In, Prlimit, Process, SharedFile, UnlessIs, UnlessOwnProcess,
    UnlessSelf, UnlessSelfOrZero,
};
use linux::proc::status::Status;
use serde::{Deserialize, Serialize};
use wire::sandbox::ProcessIds;

/// When a call is told to the supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum When {
    Always,
    /// clone(2): unless it makes a thread.
    Process,
    /// clone(2): unless it makes a thread, or a process that [`makes_plain_child`] and is not made [as Go does it](super::vfork::is_of_go).
    SpecialProcess,
    /// If the argument is one of these.
    In(u8, &'static [u32]),
    /// Unless the argument is the guest's own PID.
    UnlessSelf(u8),
    /// Unless the argument is 0 or the guest's own PID.
    UnlessSelfOrZero(u8),
    /// Unless the argument is this.
    UnlessIs(u8, u32),
    /// If the argument, an address, is not 0.
    HasAddress(u8),
    /// Unless the first argument is this (the kind of number that the second one is), and the second is 0 or
    /// the guest's own PID.
    UnlessOwnProcess(u32),
    /// prlimit(2): if it asks about another process, or sets a limit (which would be lost on the way home).
    Prlimit,
    /// mmap(2): if the mapping is shared and of a file.
    SharedFile,
    /// mknod(2): if this argument, the mode, is that of a device.
    Device(u8),
    /// ioctl(2): if the request asks the terminal, the file system, the block device or the network behind a file.
    /// The home view answers [`homefs::IS_TERMINAL`] itself.
    DeviceRequest,
}

/// The supervisor's action for a call that it is told of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum What {
    /// Bring the guest home, where the call is made natively.
    Retreat,
    /// fork(2) and its like: native if [`makes_plain_child`].
    Fork,
    /// A shared mapping of a file: see `resources::mappings::host`.
    Map,
    /// splice(2) and its like: see `resources::files::host::copies::splice`.
    Splice,
    /// sendfile(2) and copy_file_range(2): see `resources::files::host::copies::copy`.
    CopyBytes,
    /// lseek(2) or getdents(2): see `resources::files::host::shared`.
    Position,
    /// rt_sigreturn(2): see [`super::retries`].
    Return,
    /// linkat(2): see `resources::files::host::links::link`.
    Link,
    /// pkey_alloc(2): native if the process can come home with a protection key.
    ProtectionKey,
    /// inotify_init(2): see `resources::files::host::watches`.
    NewWatcher,
    /// A call on a socket: see `resources::sockets::host::internet`.
    Network,
    /// A change of what an inotify watches: see `resources::files::host::watches`.
    Watch,
    /// statfs(2) or fstatfs(2): see `resources::files::host::file_system`.
    FileSystem,
    /// A setting that the process brings home: see `resources::processes::settings`.
    Settings,
    /// sched_setaffinity(2): see `resources::system::affinity`.
    Affinity,
    /// Native if the call changes no id, else [`What::Retreat`].
    Ids,
    /// adjtimex(2): native if it only reads (`settings::reads_clock`), else [`What::Retreat`].
    Clock,
    /// execve(2), or execveat(2): see [`super::program`].
    Exec,
    /// Native for a process that was forked here, if this argument is 0 or names the process itself, and if it names (in
    /// setpgid(2)) a child that was forked here. A process from home changes itself together with its deputy.
    Own(u8),
    /// Like [`What::Own`], without an argument that names a process.
    OwnSelf,
    /// uname(2): see `resources::system::uname`.
    Uname,
    /// capget(2): [`What::Retreat`] for guests that have the capability of `resources::system::shield`.
    Capabilities,
    /// getppid(2).
    ParentPid,
    /// getpgrp(2), or getpgid(2) of the first argument.
    ProcessGroup,
    /// getsid(2) of the first argument.
    Session,
    /// clone3(2): native for a thread, else like [`What::Fork`].
    Clone3,
    /// Native if the argument is a thread of the job (and, for [`When::UnlessOwnProcess`], names a thread at all).
    /// Settings of others are [`super::deputy_calls`]; the rest is [`What::Retreat`].
    OwnThread(u8),
    /// Native if the first argument is a process of the same subtree, or a group that was made here, else
    /// see [`super::deputy_calls`].
    Relative,
    /// A request of a file: see `resources::terminal::host`.
    Ioctl,
    /// flock(2) or fcntl(2): see `resources::locks::host`.
    Lock,
    /// A call of io_uring(7): see `resources::system::urings`.
    Uring,
    /// prctl(2): native if a process that was forked here asks for a signal at its parent's end, else [`What::Retreat`].
    Control,
    /// A call on a semaphore set, message queue or segment: see `resources::ipc::system_v_calls`.
    Ipc,
    /// shmat(2) or shmdt(2): see `resources::ipc::segment_calls`.
    Segment,
    /// A call on a POSIX message queue: see `resources::ipc::queue_calls`.
    Queue,
    /// sync(2) or syncfs(2): see `resources::files::host::file_system::flush`.
    Flush,
    /// setsockopt(2): [`What::Retreat`] unless moves carry the option. Home sets it too if the socket is a mirror.
    SetOption,
    /// A call that is native unless a mirror would not answer it as its real socket does, or the socket is at home in any job.
    AskSocket,
    /// accept(2): see `resources::sockets::host::accept`.
    Accept,
    /// A call that is native unless its socket has stayed at home: see `resources::sockets::host::forwarded`.
    HomeSocket,
}

/// Questions of a guest about itself that the kernel answers here as at home. These calls are not told.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Native {
    /// The differences from home, without which further answers are right.
    pub differences: Differences,
    /// The parent: getppid(2).
    pub parent: bool,
    /// The guest's own process group.
    pub group: bool,
    /// The guest's own session.
    pub session: bool,
    /// Children may be made here: the guest is not [confined](super::confined).
    pub children: bool,
    /// All sockets of the job are here.
    pub sockets: bool,
    /// The calls that are told all the same, as processes elsewhere share open files.
    pub shared: Reported,
}

impl Native {
    /// Finds the answers that are right for process `pid`, which is related at home as `home` says.
    pub fn of(pid: i32, home: &ProcessIds) -> Native {
        let Ok(status) = Status::read(pid) else { return Native::default() };
        let is = |number: i32, found: Option<i32>| number > 0 && found == Some(number);
        let inside = |key| status.numbers(key).last().map(|&number| number as i32);
        let parent = status.decimal("PPid").and_then(|parent| inner_id(parent as i32));
        Native {
            parent: is(home.ppid, parent),
            group: is(home.pgid, inside("NSpgid")),
            session: is(home.sid, inside("NSsid")),
            ..Native::default()
        }
    }

    /// The rule without the calls that the kernel answers; `None`: nothing is left of it.
    pub fn narrow(self, rule: &Rule) -> Option<Rule> {
        let of_others = Some(Rule { when: When::UnlessSelfOrZero(0), ..*rule });
        match rule.what {
            What::Fork if self.children => {
                (rule.when == When::Process).then_some(Rule { when: When::SpecialProcess, ..*rule })
            }
            What::HomeSocket if self.sockets => None,
            What::Position if rule.nr == libc::SYS_lseek && !self.shared.seeks => None,
            What::Position if rule.nr != libc::SYS_lseek && !self.shared.listings => None,
            _ if rule.names_socket() && !self.sockets => Some(Rule { when: When::Always, ..*rule }),
            What::Uname if !self.differences.kernel => None,
            What::Capabilities if !self.differences.capabilities => None,
            What::ParentPid if self.parent => None,
            What::ProcessGroup if self.group && rule.nr == libc::SYS_getpgrp => None,
            What::ProcessGroup if self.group => of_others,
            What::Session if self.session => of_others,
            _ => Some(*rule),
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Rule {
    /// The call's number (x86-64).
    pub nr: i64,
    pub name: &'static str,
    /// When the supervisor is told of the call.
    pub when: When,
    pub what: What,
}

/// Commands of fcntl(2) for flags, record and open-file-description locks, owners and signals of a file, leases and
/// notices, sizes of pipes, seals: 3, 4 GETFL, SETFL; 5 to 8 GETLK, SETLK, SETLKW, SETOWN; 10, 11 SETSIG, GETSIG; 15 SETOWN_EX; 36 to 38 OFD
/// locks; 1024 to 1026 SETLEASE, GETLEASE, NOTIFY; 1031, 1032 SETPIPE_SZ, GETPIPE_SZ; 1033 ADD_SEALS.
const FCNTL: &[u32] = &[3, 4, 5, 6, 7, 8, 10, 11, 15, 36, 37, 38, 1024, 1025, 1026, 1031, 1032, 1033];

/// Options of prctl(2) that change identity, rights or what a restore in the deputy does not carry:
/// PDEATHSIG, DUMPABLE, KEEPCAPS, SECCOMP, CAPBSET_DROP, TSC, SECUREBITS, MM, CHILD_SUBREAPER, NO_NEW_PRIVS,
/// CAP_AMBIENT, SPECULATION, IO_FLUSHER, SYSCALL_USER_DISPATCH, SCHED_CORE, MDWE, PTRACER.
const PRCTL: &[u32] = &[1, 4, 8, 22, 24, 26, 28, 35, 36, 38, 47, 53, 57, 59, 62, 65, 0x5961_6d61];

/// Codes of arch_prctl(2) for CPUID faulting, permission for large register state (AMX), and shadow stacks.
const ARCH_PRCTL: &[u32] = &[0x1012, 0x1022, 0x1023, 0x1024, 0x1025, 0x5001, 0x5002, 0x5003, 0x5004, 0x5005];

/// Modes of fallocate(2) that FUSE does not pass on (`fuse_file_fallocate`): COLLAPSE_RANGE, INSERT_RANGE,
/// UNSHARE_RANGE (with KEEP_SIZE too), WRITE_ZEROES.
const FALLOCATE: &[u32] = &[8, 32, 64, 65, 128];

/// Clocks whose timers wake the machine, which no guest may do to its host.
const ALARMS: &[u32] = &[libc::CLOCK_REALTIME_ALARM as u32, libc::CLOCK_BOOTTIME_ALARM as u32];

/// Flags with which linkat(2) can name an open file: AT_SYMLINK_FOLLOW, AT_EMPTY_PATH, and both.
const LINKAT: &[u32] = &[0x400, 0x1000, 0x1400];

// Not in the libc crate yet (include/uapi/asm-generic/unistd.h).
const SYS_MAP_SHADOW_STACK: i64 = 453;

const SYS_STATMOUNT: i64 = 457;

const SYS_LISTMOUNT: i64 = 458;

const SYS_LSM_SET_SELF_ATTR: i64 = 460;

const SYS_OPEN_TREE_ATTR: i64 = 467;

const SYS_FILE_GETATTR: i64 = 468;

const SYS_FILE_SETATTR: i64 = 469;

/// Flags of clone(2) that give a child more in common with its parent than a copy of the memory, or namespaces of its
/// own. Such a process cannot be moved, or is the kernel's own business at home.
pub const SPECIAL: u64 = 0x0000_0400 // FILES
    | 0x0000_0200 // FS
    | 0x0000_0800 // SIGHAND
    | 0x0000_2000 // PTRACE
    | 0x0000_8000 // PARENT
    | 0x0002_0000 // NEWNS
    | 0x0200_0000 // NEWCGROUP
    | 0x0400_0000 // NEWUTS
    | 0x0800_0000 // NEWIPC
    | 0x1000_0000 // NEWUSER
    | 0x2000_0000 // NEWPID
    | 0x4000_0000 // NEWNET
    | 0x8000_0000; // IO

/// A child with the same memory can be moved only once it runs a program of its own, for which vfork(2) waits.
pub const MEMORY: u64 = (libc::CLONE_VM | libc::CLONE_VFORK) as u64;

/// Whether clone(2) or clone3(2) with these flags makes a process as fork(2) or vfork(2) do.
pub fn makes_plain_child(flags: u64) -> bool {
    /// The posix_spawn(3) of newer C libraries has the kernel reset the child's signal handlers.
    const CLEAR_SIGHAND: u64 = 1 << 32;
    flags & SPECIAL == 0 && (flags & !CLEAR_SIGHAND) >> 32 == 0 && flags & MEMORY != libc::CLONE_VM as u64
}

macro_rules! rules {
    ($($name:literal $nr:expr, $when:expr, $what:expr;)*) => {
        &[$(Rule { nr: $nr as i64, name: $name, when: $when, what: $what }),*]
    };
}

impl Rule {
    /// Whether a call that was interrupted here cannot have been decided on: such a call is never made here,
    /// or never waits.
    pub fn never_waits_here(&self) -> bool {
        !matches!(
            self.what,
            What::Ioctl
                | What::Exec
                | What::Link
                | What::Splice
                | What::Network
                | What::Settings
                | What::FileSystem
                | What::Uring
        ) && ![
            libc::SYS_accept,
            libc::SYS_accept4,
            libc::SYS_recvfrom,
            libc::SYS_recvmsg,
            libc::SYS_recvmmsg,
            libc::SYS_sendfile,
        ]
        .contains(&self.nr)
    }

    /// Whether a signal can end the call at home too.
    pub fn can_sleep(&self) -> bool {
        use libc::*;
        #[rustfmt::skip]
        const CALLS: [c_long; 25] = [
            SYS_ioctl, SYS_fcntl, SYS_flock, SYS_fallocate, SYS_io_uring_enter,
            SYS_sendfile, SYS_copy_file_range, SYS_splice, SYS_tee, SYS_vmsplice,
            SYS_connect, SYS_accept, SYS_accept4, SYS_sendto, SYS_sendmsg, SYS_sendmmsg, SYS_recvfrom, SYS_recvmsg, SYS_recvmmsg,
            SYS_semop, SYS_semtimedop, SYS_msgsnd, SYS_msgrcv, SYS_mq_timedsend, SYS_mq_timedreceive,
        ];
        CALLS.contains(&self.nr)
    }

    /// Whether the call's first argument is a socket.
    pub fn names_socket(&self) -> bool {
        matches!(
            self.what,
            What::Network | What::SetOption | What::AskSocket | What::Accept | What::HomeSocket
        ) && self.nr != libc::SYS_socket
    }
}

/// All rules, by rising number.
pub const RULES: &[Rule] = rules! {
    "lseek" libc::SYS_lseek, Always, What::Position;
    "mmap" libc::SYS_mmap, SharedFile, Map;
    "rt_sigreturn" libc::SYS_rt_sigreturn, Always, What::Return;
    "ioctl" libc::SYS_ioctl, DeviceRequest, Ioctl;
    "shmget" libc::SYS_shmget, Always, Ipc;
    "shmat" libc::SYS_shmat, Always, What::Segment;
    "shmctl" libc::SYS_shmctl, Always, Ipc;
    "sendfile" libc::SYS_sendfile, Always, CopyBytes;
    "socket" libc::SYS_socket, UnlessIs(0, libc::AF_UNIX as u32), Network;
    "connect" libc::SYS_connect, Always, Network;
    "accept" libc::SYS_accept, Always, What::Accept;
    "sendto" libc::SYS_sendto, HasAddress(4), Network;
    "recvfrom" libc::SYS_recvfrom, Always, HomeSocket;
    "sendmsg" libc::SYS_sendmsg, Always, Network;
    "recvmsg" libc::SYS_recvmsg, Always, What::AskSocket;
    "shutdown" libc::SYS_shutdown, Always, HomeSocket;
    "bind" libc::SYS_bind, Always, Network;
    "listen" libc::SYS_listen, Always, Network;
    "getsockname" libc::SYS_getsockname, Always, What::AskSocket;
    "getpeername" libc::SYS_getpeername, Always, What::AskSocket;
    "socketpair" libc::SYS_socketpair, UnlessIs(0, libc::AF_UNIX as u32), Retreat;
    "setsockopt" libc::SYS_setsockopt, Always, SetOption;
    "getsockopt" libc::SYS_getsockopt, Always, What::AskSocket;
    "clone" libc::SYS_clone, Process, Fork;
    "fork" libc::SYS_fork, Always, Fork;
    "vfork" libc::SYS_vfork, Always, Fork;
    "execve" libc::SYS_execve, Always, Exec;
    "kill" libc::SYS_kill, UnlessSelf(0), Relative;
    "uname" libc::SYS_uname, Always, What::Uname;
    "semget" libc::SYS_semget, Always, Ipc;
    "semop" libc::SYS_semop, Always, Ipc;
    "semctl" libc::SYS_semctl, Always, Ipc;
    "shmdt" libc::SYS_shmdt, Always, What::Segment;
    "msgget" libc::SYS_msgget, Always, Ipc;
    "msgsnd" libc::SYS_msgsnd, Always, Ipc;
    "msgrcv" libc::SYS_msgrcv, Always, Ipc;
    "msgctl" libc::SYS_msgctl, Always, Ipc;
    "fcntl" libc::SYS_fcntl, In(1, FCNTL), Lock;
    "flock" libc::SYS_flock, Always, Lock;
    "getdents" libc::SYS_getdents, Always, What::Position;
    "ptrace" libc::SYS_ptrace, Always, Retreat;
    "syslog" libc::SYS_syslog, Always, Retreat;
    "setuid" libc::SYS_setuid, Always, Ids;
    "setgid" libc::SYS_setgid, Always, Ids;
    "setpgid" libc::SYS_setpgid, Always, Own(0);
    "getppid" libc::SYS_getppid, Always, ParentPid;
    "getpgrp" libc::SYS_getpgrp, Always, ProcessGroup;
    "setsid" libc::SYS_setsid, Always, OwnSelf;
    "setreuid" libc::SYS_setreuid, Always, Ids;
    "setregid" libc::SYS_setregid, Always, Ids;
    "setgroups" libc::SYS_setgroups, Always, Retreat;
    "setresuid" libc::SYS_setresuid, Always, Ids;
    "setresgid" libc::SYS_setresgid, Always, Ids;
    "getpgid" libc::SYS_getpgid, Always, ProcessGroup;
    "setfsuid" libc::SYS_setfsuid, Always, Retreat;
    "setfsgid" libc::SYS_setfsgid, Always, Retreat;
    "getsid" libc::SYS_getsid, Always, Session;
    "capget" libc::SYS_capget, Always, What::Capabilities;
    "capset" libc::SYS_capset, Always, Retreat;
    "rt_sigqueueinfo" libc::SYS_rt_sigqueueinfo, UnlessSelf(0), Relative;
    "mknod" libc::SYS_mknod, Device(1), Retreat;
    "personality" libc::SYS_personality, UnlessIs(0, u32::MAX), Retreat;
    "ustat" libc::SYS_ustat, Always, Retreat;
    "statfs" libc::SYS_statfs, Always, FileSystem;
    "fstatfs" libc::SYS_fstatfs, Always, FileSystem;
    "getpriority" libc::SYS_getpriority, UnlessOwnProcess(0), OwnThread(1);
    "setpriority" libc::SYS_setpriority, Always, Settings;
    "sched_setparam" libc::SYS_sched_setparam, Always, Settings;
    "sched_getparam" libc::SYS_sched_getparam, UnlessSelfOrZero(0), OwnThread(0);
    "sched_setscheduler" libc::SYS_sched_setscheduler, Always, Settings;
    "sched_getscheduler" libc::SYS_sched_getscheduler, UnlessSelfOrZero(0), OwnThread(0);
    "sched_rr_get_interval" libc::SYS_sched_rr_get_interval, UnlessSelfOrZero(0), OwnThread(0);
    "vhangup" libc::SYS_vhangup, Always, Retreat;
    "modify_ldt" libc::SYS_modify_ldt, Always, Retreat;
    "pivot_root" libc::SYS_pivot_root, Always, Retreat;
    "prctl" libc::SYS_prctl, In(0, PRCTL), Control;
    "arch_prctl" libc::SYS_arch_prctl, In(0, ARCH_PRCTL), Retreat;
    "adjtimex" libc::SYS_adjtimex, Always, What::Clock;
    "setrlimit" libc::SYS_setrlimit, Always, Settings;
    "chroot" libc::SYS_chroot, Always, Retreat;
    "sync" libc::SYS_sync, Always, Flush;
    "acct" libc::SYS_acct, Always, Retreat;
    "settimeofday" libc::SYS_settimeofday, Always, Retreat;
    "mount" libc::SYS_mount, Always, Retreat;
    "umount2" libc::SYS_umount2, Always, Retreat;
    "swapon" libc::SYS_swapon, Always, Retreat;
    "swapoff" libc::SYS_swapoff, Always, Retreat;
    "reboot" libc::SYS_reboot, Always, Retreat;
    "sethostname" libc::SYS_sethostname, Always, Retreat;
    "setdomainname" libc::SYS_setdomainname, Always, Retreat;
    "iopl" libc::SYS_iopl, Always, Retreat;
    "ioperm" libc::SYS_ioperm, Always, Retreat;
    "init_module" libc::SYS_init_module, Always, Retreat;
    "delete_module" libc::SYS_delete_module, Always, Retreat;
    "quotactl" libc::SYS_quotactl, Always, Retreat;
    "tkill" libc::SYS_tkill, UnlessSelf(0), OwnThread(0);
    "sched_setaffinity" libc::SYS_sched_setaffinity, Always, Affinity;
    "sched_getaffinity" libc::SYS_sched_getaffinity, UnlessSelfOrZero(0), OwnThread(0);
    "io_setup" libc::SYS_io_setup, Always, Retreat;
    "remap_file_pages" libc::SYS_remap_file_pages, Always, Retreat;
    "getdents64" libc::SYS_getdents64, Always, What::Position;
    "semtimedop" libc::SYS_semtimedop, Always, Ipc;
    "timer_create" libc::SYS_timer_create, In(0, ALARMS), Retreat;
    "clock_settime" libc::SYS_clock_settime, Always, Retreat;
    "tgkill" libc::SYS_tgkill, UnlessSelf(0), Relative;
    "mq_open" libc::SYS_mq_open, Always, Queue;
    "mq_unlink" libc::SYS_mq_unlink, Always, Queue;
    "mq_timedsend" libc::SYS_mq_timedsend, Always, Queue;
    "mq_timedreceive" libc::SYS_mq_timedreceive, Always, Queue;
    "mq_notify" libc::SYS_mq_notify, Always, Retreat;
    "mq_getsetattr" libc::SYS_mq_getsetattr, Always, Queue;
    "kexec_load" libc::SYS_kexec_load, Always, Retreat;
    "add_key" libc::SYS_add_key, Always, Retreat;
    "request_key" libc::SYS_request_key, Always, Retreat;
    "keyctl" libc::SYS_keyctl, Always, Retreat;
    "ioprio_set" libc::SYS_ioprio_set, Always, Settings;
    "ioprio_get" libc::SYS_ioprio_get, UnlessOwnProcess(1), OwnThread(1);
    "inotify_init" libc::SYS_inotify_init, Always, NewWatcher;
    "inotify_add_watch" libc::SYS_inotify_add_watch, Always, Watch;
    "inotify_rm_watch" libc::SYS_inotify_rm_watch, Always, Watch;
    "migrate_pages" libc::SYS_migrate_pages, UnlessSelfOrZero(0), OwnThread(0);
    "mknodat" libc::SYS_mknodat, Device(2), Retreat;
    "linkat" libc::SYS_linkat, In(4, LINKAT), Link;
    "unshare" libc::SYS_unshare, Always, Retreat;
    "get_robust_list" libc::SYS_get_robust_list, UnlessSelfOrZero(0), OwnThread(0);
    "splice" libc::SYS_splice, Always, Splice;
    "tee" libc::SYS_tee, Always, Splice;
    "vmsplice" libc::SYS_vmsplice, Always, Splice;
    "move_pages" libc::SYS_move_pages, UnlessSelfOrZero(0), OwnThread(0);
    "timerfd_create" libc::SYS_timerfd_create, In(0, ALARMS), Retreat;
    "fallocate" libc::SYS_fallocate, In(1, FALLOCATE), Retreat;
    "accept4" libc::SYS_accept4, Always, What::Accept;
    "inotify_init1" libc::SYS_inotify_init1, Always, NewWatcher;
    "rt_tgsigqueueinfo" libc::SYS_rt_tgsigqueueinfo, UnlessSelf(0), Relative;
    "perf_event_open" libc::SYS_perf_event_open, Always, Retreat;
    "recvmmsg" libc::SYS_recvmmsg, Always, HomeSocket;
    "fanotify_init" libc::SYS_fanotify_init, Always, Retreat;
    "prlimit64" libc::SYS_prlimit64, Prlimit, Settings;
    "name_to_handle_at" libc::SYS_name_to_handle_at, Always, Retreat;
    "open_by_handle_at" libc::SYS_open_by_handle_at, Always, Retreat;
    "clock_adjtime" libc::SYS_clock_adjtime, Always, What::Clock;
    "syncfs" libc::SYS_syncfs, Always, Flush;
    "sendmmsg" libc::SYS_sendmmsg, Always, Network;
    "setns" libc::SYS_setns, Always, Retreat;
    "process_vm_readv" libc::SYS_process_vm_readv, UnlessSelf(0), Retreat;
    "process_vm_writev" libc::SYS_process_vm_writev, UnlessSelf(0), Retreat;
    "kcmp" libc::SYS_kcmp, Always, Retreat;
    "finit_module" libc::SYS_finit_module, Always, Retreat;
    "sched_setattr" libc::SYS_sched_setattr, Always, Settings;
    "sched_getattr" libc::SYS_sched_getattr, UnlessSelfOrZero(0), OwnThread(0);
    "seccomp" libc::SYS_seccomp, Always, Retreat;
    "kexec_file_load" libc::SYS_kexec_file_load, Always, Retreat;
    "bpf" libc::SYS_bpf, Always, Retreat;
    "execveat" libc::SYS_execveat, Always, Exec;
    "userfaultfd" libc::SYS_userfaultfd, Always, Retreat;
    "copy_file_range" libc::SYS_copy_file_range, Always, CopyBytes;
    "pkey_alloc" libc::SYS_pkey_alloc, Always, ProtectionKey;
    "io_uring_setup" libc::SYS_io_uring_setup, Always, Uring;
    "io_uring_enter" libc::SYS_io_uring_enter, Always, Uring;
    "io_uring_register" libc::SYS_io_uring_register, Always, Retreat;
    "open_tree" libc::SYS_open_tree, Always, Retreat;
    "move_mount" libc::SYS_move_mount, Always, Retreat;
    "fsopen" libc::SYS_fsopen, Always, Retreat;
    "fsconfig" libc::SYS_fsconfig, Always, Retreat;
    "fsmount" libc::SYS_fsmount, Always, Retreat;
    "fspick" libc::SYS_fspick, Always, Retreat;
    "pidfd_open" libc::SYS_pidfd_open, UnlessSelf(0), Relative;
    "clone3" libc::SYS_clone3, Always, Clone3;
    "pidfd_getfd" libc::SYS_pidfd_getfd, Always, Retreat;
    "process_madvise" libc::SYS_process_madvise, Always, Retreat;
    "mount_setattr" libc::SYS_mount_setattr, Always, Retreat;
    "quotactl_fd" libc::SYS_quotactl_fd, Always, Retreat;
    "landlock_create_ruleset" libc::SYS_landlock_create_ruleset, Always, Retreat;
    "landlock_restrict_self" libc::SYS_landlock_restrict_self, Always, Retreat;
    "memfd_secret" libc::SYS_memfd_secret, Always, Retreat;
    "process_mrelease" libc::SYS_process_mrelease, Always, Retreat;
    "map_shadow_stack" SYS_MAP_SHADOW_STACK, Always, Retreat;
    "statmount" SYS_STATMOUNT, Always, Retreat;
    "listmount" SYS_LISTMOUNT, Always, Retreat;
    "lsm_set_self_attr" SYS_LSM_SET_SELF_ATTR, Always, Retreat;
    "mseal" libc::SYS_mseal, Always, Retreat;
    "open_tree_attr" SYS_OPEN_TREE_ATTR, Always, Retreat;
    "file_getattr" SYS_FILE_GETATTR, Always, Retreat;
    "file_setattr" SYS_FILE_SETATTR, Always, Retreat;
};

/// The rule for a system call, if there is one.
pub fn rule(nr: i64) -> Option<&'static Rule> {
    RULES.binary_search_by_key(&nr, |rule| rule.nr).ok().map(|index| &RULES[index])
}

/// The differences between this host and home for which further calls are told.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Differences {
    /// uname(2) has another answer here.
    pub kernel: bool,
    /// Guests have the capability of `resources::system::shield`.
    pub capabilities: bool,
    /// This kernel cannot write home's core files.
    pub cores: bool,
}

/// The calls that a filter reports only because of shared files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reported {
    /// lseek(2) of any descriptor, as dup(2) gives a file any number.
    pub seeks: bool,
    /// getdents(2) of any descriptor.
    pub listings: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sorted_and_unique() {
        for pair in RULES.windows(2) {
            assert!(pair[0].nr < pair[1].nr, "{} must come after {}", pair[0].name, pair[1].name);
        }
        assert_eq!(rule(libc::SYS_fork).map(|rule| rule.name), Some("fork"));
        assert!(rule(libc::SYS_read).is_none());
    }

    #[test]
    fn what_the_kernel_knows_is_not_told() {
        let pid = std::process::id() as i32;
        let number = |call: nix::Result<nix::unistd::Pid>| call.expect("a number").as_raw();
        let (pgid, sid) = (number(nix::unistd::getpgid(None)), number(nix::unistd::getsid(None)));
        let home = ProcessIds { pid, ppid: nix::unistd::getppid().as_raw(), pgid, sid: sid + 1 };
        let native = Native::of(pid, &home);
        assert_eq!((native.group, native.session), (pgid > 0, false));
        let narrow = |nr| native.narrow(rule(nr).expect("a rule")).map(|rule| rule.when);
        assert_eq!(narrow(libc::SYS_getsid), Some(When::Always));
        assert_eq!(narrow(libc::SYS_fork), Some(When::Always));
    }
}
