//! Guests that are in a Landlock domain.
//!
//! The rules of a domain cannot be read, so only the deputy has them. Such a guest computes, makes threads and uses the
//! files that it has open. It goes home for each call that the rules might refuse, and the kernel there decides.

use super::policy::{self, Rule, What, When};

/// Calls that Landlock judges and that other guests make unreported (security/landlock).
const JUDGED: [(&str, i64); 21] = [
    ("open", libc::SYS_open),
    ("openat", libc::SYS_openat),
    ("openat2", libc::SYS_openat2),
    ("creat", libc::SYS_creat),
    ("truncate", libc::SYS_truncate),
    ("ftruncate", libc::SYS_ftruncate),
    ("rename", libc::SYS_rename),
    ("renameat", libc::SYS_renameat),
    ("renameat2", libc::SYS_renameat2),
    ("mkdir", libc::SYS_mkdir),
    ("mkdirat", libc::SYS_mkdirat),
    ("rmdir", libc::SYS_rmdir),
    ("link", libc::SYS_link),
    ("linkat", libc::SYS_linkat),
    ("unlink", libc::SYS_unlink),
    ("unlinkat", libc::SYS_unlinkat),
    ("symlink", libc::SYS_symlink),
    ("symlinkat", libc::SYS_symlinkat),
    ("mknod", libc::SYS_mknod),
    ("mknodat", libc::SYS_mknodat),
    ("pidfd_send_signal", libc::SYS_pidfd_send_signal),
];

fn judged() -> impl Iterator<Item = Rule> {
    JUDGED.into_iter().map(|(name, nr)| Rule { nr, name, when: When::Always, what: What::Retreat })
}

/// The rules for the filter of such a guest, by rising number, from those of others.
pub fn rules(usual: Vec<Rule>) -> Vec<Rule> {
    let mut all: Vec<Rule> = judged().chain(usual).collect();
    all.sort_by_key(|rule| rule.nr);
    all.dedup_by_key(|rule| rule.nr);
    all
}

/// The reason for which such a guest goes home with a call. `None`: the call is treated as that of any guest.
pub fn needs_home(nr: i64) -> Option<String> {
    let rule = judged().find(|rule| rule.nr == nr).or(policy::rule(nr).copied())?;
    let is_free = matches!(
        rule.what,
        What::Clone3 | What::Return | What::Uname | What::ParentPid | What::ProcessGroup | What::Session
    );
    (!is_free).then(|| reason(&rule))
}

pub fn reason(rule: &Rule) -> String {
    format!("{} in a Landlock sandbox", rule.name)
}
