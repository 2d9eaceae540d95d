//! The keyrings of a process (keyrings(7)).

/// Gives the calling thread a new, empty session keyring. A kernel without keys has none to leave.
pub fn leave_session() {
    // SAFETY: a null pointer asks for a keyring without a name.
    unsafe { libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, 0usize) };
}
