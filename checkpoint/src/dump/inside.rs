//! Questions that only the process itself can ask the kernel. They go in one batch of injected calls: the leader asks
//! for the process, and each thread for itself.

use super::memory::pkeys;
use super::waits::Waits;
use super::{DumpError, KernelThreads, membarrier, next, process_settings};
use crate::bytes::u64_at;
use crate::image::process_settings::{ProcessTraits, ThreadTraits};
use crate::image::{Backing, MAX_VDSO, Vma};
use crate::inspect::timers::readable;
use crate::patches::forget_additions;
use crate::tracee::restart::{self, Timeout, original_call};
use crate::tracee::{Call, Jobs, Reply, ThreadState, Tracee, must_each_of};
use linux::bpf::threads::{Settings, Shares, Thread};
use linux::proc::status::Status;
use linux::ptrace::Regs;
use linux::rlimit::LIMITS;

use std::collections::BTreeMap;

/// Number of signals.
const SIGNALS: u64 = 64;
/// `prctl(2)`: asks for the address that the kernel clears, and at which it wakes a waiter, when the thread ends.
const PR_GET_TID_ADDRESS: i32 = 40;
/// Length of a thread's name with its NUL (`TASK_COMM_LEN`, linux/sched.h).
const COMM_LEN: usize = 16;

/// linux/signal.h: the kernel disarms the alternate stack while a handler runs on it.
const SS_AUTODISARM: u32 = 1 << 31;

/// Number of times that a timer's remainder is read. Another task may run between that and the reading of its clock.
const TIMES_ASKED: usize = 3;

/// A process that has answered its questions.
pub struct Inside<'a> {
    pub tracee: &'a mut Tracee,
    /// The leader's answers for the whole process.
    pub process: ProcessAnswers,
    /// The answers for each thread.
    pub threads: Vec<ThreadAnswers>,
    policies: Vec<Reply>,
}

/// Answers for a whole process.
#[derive(Debug)]
pub struct ProcessAnswers {
    /// End of the heap.
    pub brk: u64,
    /// Handler, flags, restorer and mask of every signal.
    pub actions: Vec<[u64; 4]>,
    /// Every limit: number, soft, hard. The process asks for them itself, because prlimit(2) on a process with other
    /// ids needs CAP_SYS_RESOURCE.
    pub limits: Vec<(u32, u64, u64)>,
    /// Interval and remainder of the interval timers, microseconds.
    pub itimers: [(u64, u64); 3],
    /// CLOCK_MONOTONIC and CLOCK_BOOTTIME as the process sees them, ns.
    pub clocks: (u64, u64),
    /// User and system time of the task, then those of its children, µs.
    pub usage_us: [u64; 4],
    /// Host name and domain name that the process sees.
    pub utsname: (Vec<u8>, Vec<u8>),
    /// `PR_GET_THP_DISABLE`.
    pub thp_disable: i64,
    /// `PR_GET_SECUREBITS`.
    pub securebits: u32,
    /// `PR_GET_DUMPABLE`.
    pub dumpable: u32,
    /// `PR_GET_CHILD_SUBREAPER`.
    pub child_subreaper: bool,
    /// Registrations of membarrier(2).
    pub membarrier: u32,
    /// Protection keys, one bit each.
    pub pkeys: u16,
    /// Other settings of the process.
    pub traits: ProcessTraits,
}

/// Answers about a POSIX timer.
#[derive(Debug, Clone, Copy)]
pub struct TimerAnswer {
    /// Interval, ns.
    pub interval_ns: u64,
    /// Remainder, ns.
    pub value_ns: u64,
    /// Overrun of the last expiration that was delivered.
    pub overrun: i32,
    /// Its clock right before and right after the remainder was read, ns, if the clock can be read.
    pub clock_ns: Option<(u64, u64)>,
}

/// Answers for one thread.
#[derive(Debug, Clone)]
pub struct ThreadAnswers {
    /// The TID in the thread's own PID namespace.
    pub tid: i32,
    /// `PR_GET_TID_ADDRESS`.
    pub clear_child_tid: u64,
    /// Alternate signal stack: address, flags, size.
    pub altstack: (u64, u32, u64),
    /// Its name.
    pub comm: Vec<u8>,
    /// `PR_GET_TIMERSLACK`.
    pub timer_slack_ns: u64,
    /// `PR_GET_PDEATHSIG`.
    pub pdeathsig: u32,
    /// `PR_GET_SECCOMP`.
    pub seccomp_mode: u8,
    /// `PR_GET_SECUREBITS`.
    pub securebits: u32,
    /// Other settings of the thread.
    pub traits: ThreadTraits,
    /// The thread has a thread or process keyring.
    pub has_keyring: bool,
}

/// Answers of a process and its threads.
pub struct Answers {
    process: ProcessAnswers,
    threads: Vec<ThreadAnswers>,
    /// Replies about the memory policies of its mappings.
    policies: Vec<Reply>,
}

/// A process that is to be asked, and what is already known of it.
pub struct Asked<'a> {
    /// The process, with a stub in it.
    pub tracee: &'a mut Tracee,
    /// Its mappings, whose memory policies are asked for too.
    pub vmas: &'a [Vma],
    /// The kernel's data of its threads.
    pub seen: &'a KernelThreads,
}

/// The thread that answers for a thread.
enum ProxyThread<'a> {
    /// The thread itself.
    Itself,
    /// An identical thread, by its place among the threads that are asked. The second value has what the kernel shows
    /// of the thread itself.
    Another(usize, &'a Thread),
}

/// Asks the questions. Only one thread of each identical group is queried. Without the kernel's data, every thread
/// is.
pub fn ask(mut asked: Vec<Asked<'_>>) -> Result<Vec<Answers>, DumpError> {
    let of_thread = thread_questions();
    let of_process = [process_questions(), of_thread.clone()].concat();
    let of_leaders: Vec<Vec<Call>> = asked
        .iter()
        .map(|one| [of_process.clone(), process_settings::policy_questions(one.vmas)].concat())
        .collect();
    let answerers: Vec<Vec<ProxyThread<'_>>> =
        asked.iter().map(|one| answerers(one.tracee, one.seen)).collect();
    let mut jobs: Vec<(&mut Tracee, Jobs<'_>)> = asked
        .iter_mut()
        .zip(&of_leaders)
        .zip(&answerers)
        .map(|((one, of_leader), answerers)| {
            let calls = |i| if i == 0 { of_leader.as_slice() } else { of_thread.as_slice() };
            let themselves = answerers.iter().enumerate();
            let themselves = themselves.filter(|(_, answerer)| matches!(answerer, ProxyThread::Itself));
            (&mut *one.tracee, themselves.map(|(i, _)| (i, calls(i))).collect())
        })
        .collect();
    let replies = must_each_of(&mut jobs)?;
    Ok(replies
        .into_iter()
        .zip(answerers)
        .map(|(replies, answerers)| Answers::from(replies, answerers))
        .collect())
}

/// Chooses who answers for each thread. The leader answers for the process, and so always for itself.
fn answerers<'a>(tracee: &Tracee, seen: &'a KernelThreads) -> Vec<ProxyThread<'a>> {
    let mut asked = 0;
    let mut alike: BTreeMap<(Shares, Settings), usize> = BTreeMap::new();
    let of_one = |i: usize| {
        let thread = seen.get(&tracee.tid(i));
        let key = thread.map(|thread| (thread.shares, thread.settings));
        if i > 0
            && let Some((other, thread)) = key.and_then(|key| alike.get(&key)).zip(thread)
        {
            return ProxyThread::Another(*other, thread);
        }
        alike.extend(key.map(|key| (key, asked)));
        asked += 1;
        ProxyThread::Itself
    };
    (0..tracee.thread_count()).map(of_one).collect()
}

impl Answers {
    /// Reads the replies of the threads that were asked, the leader's first.
    fn from(replies: Vec<Vec<Reply>>, answerers: Vec<ProxyThread<'_>>) -> Answers {
        let mut replies = replies.into_iter();
        let mut leaders = replies.next().unwrap_or_default().into_iter();
        let process = ProcessAnswers::from(&mut leaders);
        let leader = ThreadAnswers::from(&mut leaders);
        let policies = leaders.collect();
        let others = replies.map(|of_one| ThreadAnswers::from(&mut of_one.into_iter()));
        let answers: Vec<ThreadAnswers> = std::iter::once(leader).chain(others).collect();
        let mut itself = answers.iter();
        let of_one = |answerer: ProxyThread<'_>| match answerer {
            ProxyThread::Itself => itself.next().expect("one answer of each who is asked").clone(),
            ProxyThread::Another(other, thread) => answers[other].of_another(thread),
        };
        let threads = answerers.into_iter().map(of_one).collect();
        Answers { process, threads, policies }
    }
}

impl<'a> Inside<'a> {
    pub fn new(tracee: &'a mut Tracee, answers: Answers) -> Inside<'a> {
        let Answers { process, threads, policies } = answers;
        Inside { tracee, process, threads, policies }
    }

    /// The signal that has stopped the process, unless a SIGCONT has come since. A SIGSTOP that has come during injection is
    /// added to the pending signals.
    pub fn settle_stop(&mut self, pending: &mut Vec<Vec<u8>>) -> Option<u8> {
        let has = |signal: i32| pending.iter().any(|info| info.starts_with(&signal.to_le_bytes()));
        let is_owed = self.tracee.save_owed_stop();
        if has(libc::SIGCONT) {
            self.tracee.forget_group_stop();
        } else if is_owed && !has(libc::SIGSTOP) {
            let mut info = libc::SIGSTOP.to_le_bytes().to_vec();
            info.resize(linux::ptrace::SIGINFO_LEN, 0);
            pending.push(info);
        }
        self.tracee.group_stop()
    }

    pub fn pid(&self) -> i32 {
        self.tracee.pid()
    }

    pub fn thread_count(&self) -> usize {
        self.tracee.thread_count()
    }

    /// Settings of the process, including those for its present and future mappings. `of_system` has the settings
    /// that were read from outside.
    pub fn traits_of_memory(
        &mut self,
        vmas: &[Vma],
        status: &Status,
        of_system: ProcessTraits,
    ) -> Result<ProcessTraits, DumpError> {
        let leaders = &self.threads[0].traits.policy;
        let mut found = self.process.traits.clone();
        found.thp_disable = self.process.thp_disable.max(0) as u32;
        found.has_keyring = self.threads.iter().any(|thread| thread.has_keyring);
        found.policies = process_settings::policies(self.tracee, vmas, &self.policies, leaders)?;
        found.lock_future = process_settings::lock_future(self.tracee, vmas, status)?;
        let ProcessTraits { cgroups, login_uid, session_nice, .. } = of_system;
        Ok(ProcessTraits { cgroups, login_uid, session_nice, ..found })
    }

    pub fn original(&self, i: usize) -> &ThreadState {
        self.tracee.original(i)
    }

    /// Contents of the vDSO among its mappings; empty if there is none.
    pub fn read_vdso(&self, vmas: &[Vma]) -> Vec<u8> {
        let vdso = vmas.iter().find(|vma| vma.backing == Backing::Vdso);
        let length = vdso.map_or(0, |vma| (vma.end - vma.start) as usize);
        let mut bytes = vec![0; if length <= MAX_VDSO { length } else { 0 }];
        let read = vdso.map(|vma| self.tracee.read_mem(vma.start, &mut bytes));
        if !matches!(read, Some(Ok(()))) {
            bytes.clear();
        }
        forget_additions(&mut bytes);
        bytes
    }

    /// Asks for the interval timers once more, if one is set: it may have gone off while other processes of the
    /// family were read.
    pub fn ask_itimers_again(&mut self) -> Result<(), DumpError> {
        if self.process.itimers.iter().any(|&(_, left)| left > 0) {
            let replies = self.tracee.must_all(0, &itimer_questions())?;
            self.process.itimers = itimers(&mut replies.into_iter());
        }
        Ok(())
    }

    /// Reads POSIX timers, given their ids and clocks.
    pub fn posix_timers(&mut self, timers: &[(i32, i32)]) -> Result<Vec<TimerAnswer>, DumpError> {
        let questions = |&(id, clock): &(i32, i32)| {
            let args = [id as u64, 0, 0, 0, 0, 0];
            let of_clock = [readable(clock) as i64 as u64, 0, 0, 0, 0, 0];
            let time = Call::may("clock_gettime", libc::SYS_clock_gettime, of_clock);
            let time = time.output(1, 16);
            let rest = Call::must("timer_gettime", libc::SYS_timer_gettime, args).output(1, 32);
            let mut calls =
                vec![Call::may("timer_getoverrun", libc::SYS_timer_getoverrun, args), time.clone()];
            calls.extend((0..TIMES_ASKED).flat_map(|_| [rest.clone(), time.clone()]));
            calls
        };
        let calls: Vec<Call> = timers.iter().flat_map(questions).collect();
        let replies = self.tracee.must_all(0, &calls)?;
        let answers = replies.as_chunks::<{ 2 + 2 * TIMES_ASKED }>().0.iter().map(|of_one| {
            let time = |reply: &Reply| (reply.value == 0).then(|| one_time(reply.answer(0)));
            let answer = |n: usize| {
                let (interval_ns, value_ns) = two_times(of_one[n].answer(0), 1_000_000_000);
                let clock_ns = time(&of_one[n - 1]).zip(time(&of_one[n + 1]));
                let overrun = of_one[0].value.max(0) as i32;
                TimerAnswer { interval_ns, value_ns, overrun, clock_ns }
            };
            let width = |answer: &TimerAnswer| {
                answer.clock_ns.map_or(u64::MAX, |(before, after)| after.saturating_sub(before))
            };
            (0..TIMES_ASKED).map(|n| answer(2 + 2 * n)).min_by_key(width).expect("asked at least once")
        });
        Ok(answers.collect())
    }

    /// Sets a timer without an interval; 0 disarms it.
    pub fn set_timer(&mut self, id: i32, value_ns: u64) -> Result<(), DumpError> {
        let times = [[0; 16], restart::timespec(value_ns)].concat();
        let args = [id as u64, 0, 0, 0, 0, 0];
        let call = Call::must("timer_settime", libc::SYS_timer_settime, args).input(2, &times);
        self.tracee.must_all(0, &[call])?;
        Ok(())
    }

    /// The id that the next POSIX timer gets. The process makes a timer to learn it, which uses up one id.
    pub fn next_timer_id(&mut self) -> Result<i32, DumpError> {
        // struct sigevent: no notification.
        let mut event = [0; 64];
        event[12..16].copy_from_slice(&libc::SIGEV_NONE.to_le_bytes());
        let args = [libc::CLOCK_MONOTONIC as u64, 0, 0, 0, 0, 0];
        let make = Call::must("timer_create", libc::SYS_timer_create, args).input(1, &event).output(2, 4);
        let made = self.tracee.must_all(0, &[make])?;
        let id = i32::from_le_bytes(made[0].answer(0).try_into().expect("four bytes"));
        self.tracee.must(0, "timer_delete", libc::SYS_timer_delete, [id as u64, 0, 0, 0, 0, 0])?;
        Ok(id.saturating_add(1))
    }

    /// Whether a timer's remainder shrinks while thread `i` runs and no other does.
    pub fn timer_counts_thread(&mut self, id: i32, i: usize) -> Result<bool, DumpError> {
        let get = Call::must("timer_gettime", libc::SYS_timer_gettime, [id as u64, 0, 0, 0, 0, 0]);
        let get = get.output(1, 32);
        let mut calls = vec![get.clone()];
        // These calls take a microsecond or two.
        calls.resize(16, Call::may("getpid", libc::SYS_getpid, [0; 6]));
        calls.push(get);
        let replies = self.tracee.must_all(i, &calls)?;
        let left = |reply: Option<&Reply>| reply.map(|reply| two_times(reply.answer(0), 1_000_000_000).1);
        Ok(left(replies.first()) != left(replies.last()))
    }

    /// Whether a signal of the timer is pending.
    pub fn has_timer_signal(&self, id: i32) -> Result<bool, DumpError> {
        let tids = (0..self.thread_count()).map(|i| (self.original(i).tid, false));
        for (tid, shared) in tids.chain([(self.pid(), true)]) {
            if super::pending(tid, shared)?.iter().any(|info| crate::tracee::siginfo::is_of_timer(info, id)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The registers of thread `i` with its interrupted call, and the rest of that call's relative time-out, ns.
    ///
    /// For some waits the kernel keeps nothing, and would repeat the call with the whole time-out, in this thread
    /// too. So the call's argument is shortened. A `struct timespec` for that is put below the used part of the
    /// thread's stack, where a signal handler may overwrite it. That does no harm, because none of these calls is
    /// repeated after a handler.
    pub fn interrupted_call(&mut self, i: usize, waits: &mut Waits) -> (Regs, Option<u64>) {
        /// The red zone (x86-64 psABI) is 128 bytes.
        const BELOW_STACK: u64 = 128 + 64;
        let (tid, mut regs) = (self.tracee.tid(i), self.tracee.original(i).regs);
        let mut read = |addr: u64, buffer: &mut [u8]| self.tracee.read_mem(addr, buffer).is_ok();
        if regs.orig_rax() == libc::SYS_restart_syscall as u64
            && let Some(call) = waits.restarted_call(tid, &regs).or_else(|| original_call(&regs, &mut read))
        {
            regs.set_orig_rax(call as u64);
        }
        let left = waits.left(tid, &regs, &mut read);
        let numbered = regs.orig_rax() != libc::SYS_restart_syscall as u64;
        if self.threads[i].seccomp_mode != 0 && restart::is_in_restart_block(&regs) && numbered {
            // The thread's filter may not know restart_syscall(2), so the call is repeated by its own number.
            restart::restart_by_number(&mut regs);
            self.tracee.amend(i, regs);
        }
        let Some(left) = left else { return (regs, None) };
        if restart::is_in_restart_block(&regs) {
            return (regs, Some(left));
        }
        let at = regs.rsp().wrapping_sub(BELOW_STACK) & !15;
        match restart::timeout(&regs) {
            Some(Timeout::Millis(register)) => regs.0[register] = restart::millis(left),
            Some(Timeout::Time(register)) if self.tracee.write_mem(at, &restart::timespec(left)).is_ok() => {
                regs.0[register] = at;
            }
            _ => return (regs, Some(left)),
        }
        self.tracee.amend(i, regs);
        (regs, Some(left))
    }
}

/// Calls whose replies [`ProcessAnswers::from`] takes, in that order.
fn process_questions() -> Vec<Call> {
    let mut calls = vec![Call::may("brk", libc::SYS_brk, [0; 6])];
    calls.extend((1..=SIGNALS).map(|signal| {
        Call::must("rt_sigaction", libc::SYS_rt_sigaction, [signal, 0, 0, 8, 0, 0]).output(2, 32)
    }));
    calls.extend((0..LIMITS).map(|resource| {
        Call::may("prlimit", libc::SYS_prlimit64, [0, resource.into(), 0, 0, 0, 0]).output(3, 16)
    }));
    calls.extend(itimer_questions());
    calls.extend([libc::CLOCK_MONOTONIC, libc::CLOCK_BOOTTIME].map(|clock| {
        Call::must("clock_gettime", libc::SYS_clock_gettime, [clock as u64, 0, 0, 0, 0, 0]).output(1, 16)
    }));
    calls.extend(
        [libc::RUSAGE_SELF, libc::RUSAGE_CHILDREN].map(|who| {
            Call::must("getrusage", libc::SYS_getrusage, [who as u64, 0, 0, 0, 0, 0]).output(1, 144)
        }),
    );
    // struct new_utsname: six fields of 65 bytes.
    calls.push(Call::must("uname", libc::SYS_uname, [0; 6]).output(0, 390));
    calls.extend([libc::PR_GET_THP_DISABLE, libc::PR_GET_SECUREBITS, libc::PR_GET_DUMPABLE].map(prctl));
    calls.push(prctl(libc::PR_GET_CHILD_SUBREAPER).output(1, 8));
    calls.extend(membarrier::questions());
    calls.extend(pkeys::questions());
    calls.extend(process_settings::process_questions());
    calls
}

fn itimer_questions() -> [Call; 3] {
    [0, 1, 2].map(|which| Call::must("getitimer", libc::SYS_getitimer, [which, 0, 0, 0, 0, 0]).output(1, 32))
}

fn itimers(replies: &mut impl Iterator<Item = Reply>) -> [(u64, u64); 3] {
    std::array::from_fn(|_| two_times(next(replies).answer(0), 1_000_000))
}

/// Calls whose replies [`ThreadAnswers::from`] takes, in that order.
fn thread_questions() -> Vec<Call> {
    let mut calls = vec![
        Call::must("gettid", libc::SYS_gettid, [0; 6]),
        prctl(PR_GET_TID_ADDRESS).output(1, 8),
        Call::must("sigaltstack", libc::SYS_sigaltstack, [0; 6]).output(1, 24),
        prctl(libc::PR_GET_NAME).output(1, COMM_LEN),
        prctl(libc::PR_GET_TIMERSLACK),
        prctl(libc::PR_GET_PDEATHSIG).output(1, 8),
        // A thread in strict mode answers too, because filters are suspended.
        prctl(libc::PR_GET_SECCOMP),
        prctl(libc::PR_GET_SECUREBITS),
    ];
    calls.extend(process_settings::thread_questions());
    calls
}

fn prctl(option: i32) -> Call {
    Call::must("prctl", libc::SYS_prctl, [option as u64, 0, 0, 0, 0, 0])
}

impl ProcessAnswers {
    fn from(replies: &mut impl Iterator<Item = Reply>) -> ProcessAnswers {
        let brk = next(replies).value as u64;
        let action = |reply: Reply| std::array::from_fn(|n| u64_at(reply.answer(0), n * 8));
        let actions = (0..SIGNALS).map(|_| action(next(replies))).collect();
        let limit = |resource| {
            let reply = next(replies);
            (reply.value == 0).then(|| (resource, u64_at(reply.answer(0), 0), u64_at(reply.answer(0), 8)))
        };
        let limits = (0..LIMITS).filter_map(limit).collect();
        let itimers = itimers(replies);
        let mut clock = || one_time(next(replies).answer(0));
        let clocks = (clock(), clock());
        let [own, children] = [(); 2].map(|()| two_times(next(replies).answer(0), 1_000_000));
        let uname = next(replies);
        let field = |n: usize| up_to_nul(&uname.answer(0)[n * 65..(n + 1) * 65]);
        ProcessAnswers {
            brk,
            actions,
            limits,
            itimers,
            clocks,
            usage_us: [own.0, own.1, children.0, children.1],
            utsname: (field(1), field(5)),
            thp_disable: next(replies).value,
            securebits: next(replies).value as u32,
            dumpable: next(replies).value as u32,
            child_subreaper: u64_at(next(replies).answer(0), 0) as u32 != 0,
            membarrier: membarrier::registered(&mut || next(replies).value),
            pkeys: pkeys::allocated(&replies.take(pkeys::KEYS.into()).collect::<Vec<Reply>>()),
            traits: process_settings::process(replies),
        }
    }
}

impl ThreadAnswers {
    /// Answers for an identical thread. Values that differ come from the kernel's data of that thread.
    fn of_another(&self, thread: &Thread) -> ThreadAnswers {
        let (stack, flags, size) = thread.altstack;
        let disabled = if size == 0 { libc::SS_DISABLE as u32 } else { 0 };
        ThreadAnswers {
            tid: thread.inner_tid,
            clear_child_tid: thread.clear_child_tid,
            altstack: (stack, flags & SS_AUTODISARM | disabled, size),
            comm: up_to_nul(&thread.comm),
            timer_slack_ns: thread.timer_slack_ns,
            pdeathsig: thread.pdeathsig,
            seccomp_mode: thread.seccomp_mode,
            ..self.clone()
        }
    }

    fn from(replies: &mut impl Iterator<Item = Reply>) -> ThreadAnswers {
        let tid = next(replies).value as i32;
        let clear_child_tid = u64_at(next(replies).answer(0), 0);
        let stack = next(replies);
        let stack = stack.answer(0);
        let comm = next(replies);
        let mut answers = ThreadAnswers {
            tid,
            clear_child_tid,
            altstack: (u64_at(stack, 0), u64_at(stack, 8) as u32, u64_at(stack, 16)),
            comm: up_to_nul(comm.answer(0)),
            timer_slack_ns: next(replies).value as u64,
            pdeathsig: u64_at(next(replies).answer(0), 0) as u32,
            seccomp_mode: next(replies).value as u8,
            securebits: next(replies).value as u32,
            traits: ThreadTraits::default(),
            has_keyring: false,
        };
        (answers.traits, answers.has_keyring) = process_settings::thread(replies);
        answers
    }
}

fn up_to_nul(bytes: &[u8]) -> Vec<u8> {
    bytes.split(|&byte| byte == 0).next().unwrap_or_default().to_vec()
}

/// Interval and value of `struct itimerval` or `itimerspec`, in the unit of their second part. `second`: so many of
/// these units are a second.
fn two_times(bytes: &[u8], second: u64) -> (u64, u64) {
    let time = |at| u64_at(bytes, at).saturating_mul(second).saturating_add(u64_at(bytes, at + 8));
    (time(0), time(16))
}

/// A `struct timespec` in nanoseconds.
fn one_time(bytes: &[u8]) -> u64 {
    u64_at(bytes, 0).saturating_mul(1_000_000_000).saturating_add(u64_at(bytes, 8))
}
