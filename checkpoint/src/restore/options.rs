//! Options of a rebuild: for an image restored on its own, for a guest on a host node, and for a deputy whose guest
//! comes home.

/// Which parts of an image are rebuilt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RebuildOptions {
    /// The CPU must have what the image's had ([`crate::inspect::cpu`]).
    pub cpu: bool,
    /// Set `/proc/PID/exe`.
    pub exe: bool,
    /// Set credentials, with these capabilities at most.
    pub credentials: Option<u64>,
    /// The credentials include ids and groups. A task in a user namespace has taken these before it entered.
    pub ids: bool,
    /// Install the program's system-call filters.
    pub seccomp: bool,
    /// Set limits, nice value, scheduling policy, I/O priority.
    pub limits: bool,
    /// Set CPU affinity.
    pub affinity: bool,
    /// Set the subreaper flag, the OOM score, and each thread's settings of prctl(2),
    /// such as its personality.
    pub misc: bool,
    /// The vDSO may have to be moved to where the image has it.
    pub place_vdso: bool,
    /// The vDSO may be another kernel's.
    pub copies_vdso: bool,
    /// Leave the process stopped if it was.
    pub stop: bool,
    /// Make epolls, and give signal-driven files their owners: the caller has built the descriptor table without them.
    pub epolls: bool,
    /// The process' clocks that count from boot go on where they were. What is due at a time of such a clock is set to
    /// that time.
    pub clocks: bool,
    /// Set the process' place in the system: control groups, login, the session's nice value, and its root, which may
    /// be another one (chroot(2)).
    pub place: bool,
    /// The process may have explicit huge pages (hugetlb).
    pub huge_pages: bool,
    /// The process may have asynchronous I/O contexts.
    pub contexts: bool,
    /// Ask again for the signal at the parent's death. The new parent is another process.
    pub pdeathsig: bool,
    /// Leave memory empty that a copy of the process must not have. Generators of random numbers keep their state
    /// there, and an image may be restored more than once.
    pub wipe: bool,
    /// The task opens its files of `/proc` itself, and gets stand-ins for io_urings with a thread.
    pub is_guest: bool,
}

/// Capabilities that a guest may have: those for files, processes and identities of its own, and none that acts on the
/// host node (capabilities(7)).
pub const GUEST_CAPABILITIES: u64 = {
    // CHOWN, DAC_OVERRIDE, DAC_READ_SEARCH, FOWNER, FSETID, KILL, SETGID, SETUID, SETPCAP.
    let files_and_ids = 0x1ff;
    // IPC_LOCK (14), SYS_CHROOT (18), SYS_NICE (23), LEASE (28), SETFCAP (31).
    files_and_ids | 1 << 14 | 1 << 18 | 1 << 23 | 1 << 28 | 1 << 31
};

impl RebuildOptions {
    /// Options for an image that is restored on its own.
    pub fn standalone() -> RebuildOptions {
        RebuildOptions {
            cpu: true,
            exe: true,
            credentials: Some(u64::MAX),
            ids: true,
            seccomp: true,
            limits: true,
            affinity: true,
            misc: true,
            place_vdso: true,
            copies_vdso: true,
            stop: true,
            epolls: false,
            clocks: true,
            place: true,
            huge_pages: true,
            contexts: true,
            pdeathsig: true,
            wipe: true,
            is_guest: false,
        }
    }

    /// Options for a guest on a host node.
    pub fn guest() -> RebuildOptions {
        RebuildOptions {
            affinity: false,
            credentials: Some(GUEST_CAPABILITIES),
            epolls: true,
            place: false,
            huge_pages: false,
            contexts: false,
            pdeathsig: false,
            wipe: false,
            is_guest: true,
            ..Self::standalone()
        }
    }

    /// Options for a deputy whose guest comes home. The deputy has kept everything that memory does not hold.
    pub fn deputy() -> RebuildOptions {
        RebuildOptions {
            // Home must always take the process back, whatever it has learned of other CPUs since.
            cpu: false,
            exe: false,
            credentials: None,
            ids: false,
            seccomp: false,
            limits: false,
            affinity: false,
            misc: false,
            place_vdso: false,
            copies_vdso: false,
            stop: false,
            epolls: true,
            clocks: true,
            place: false,
            huge_pages: false,
            contexts: false,
            pdeathsig: false,
            wipe: false,
            is_guest: false,
        }
    }
}
