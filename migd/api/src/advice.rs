//! Errors that know what the user should do next, for commands that pass errors up as chains of causes.
//!
//! The command knows what failed. The chain says why, and an [`Advised`] anywhere in it says what to do.

use std::error::Error;

/// A reason, with advice. As text it is `why; next`, which is how it gets from one process to another.
#[derive(Debug, thiserror::Error)]
#[error("{why}; {next}")]
pub struct Advised {
    why: String,
    next: String,
}

/// Makes an error from a reason and advice.
pub fn advised(why: impl Into<String>, next: impl Into<String>) -> Advised {
    Advised { why: why.into(), next: next.into() }
}

fn chain<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

/// The error with all its causes, without the advice.
pub fn why(error: &(dyn Error + 'static)) -> String {
    let text = |link: &(dyn Error + 'static)| {
        link.downcast_ref::<Advised>().map_or_else(|| link.to_string(), |link| link.why.clone())
    };
    chain(error).map(text).collect::<Vec<_>>().join(": ")
}

/// The advice in the error or in its causes.
pub fn next<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a str> {
    chain(error).find_map(|link| link.downcast_ref::<Advised>()).map(|link| link.next.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("node1 cannot be entered")]
    struct Outer(#[source] Advised);

    #[test]
    fn advice_is_found_below_other_errors_and_told_once() {
        let error = Outer(advised("it is down", "restart it"));
        assert_eq!(
            (why(&error).as_str(), next(&error)),
            ("node1 cannot be entered: it is down", Some("restart it"))
        );
        assert_eq!(next(&std::fmt::Error), None);
    }
}
