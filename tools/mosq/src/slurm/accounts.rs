//! `sacctmgr` and `sshare`, which tools ask whether a user may name an account. Any account may be named here, so the lists of the
//! accounts that were given to users are empty.

use crate::input::options::{Line, Syntax};
use crate::stop::{Ending, Stop, tell};
use queue_api::Dialect;

pub const SACCTMGR: Syntax = Syntax {
    name: "sacctmgr",
    about: "List the accounts that were given to users: none, as the queue takes any account",
    dialect: Dialect::Slurm,
    operands: "list|show [WORD]...",
    options: &[],
    harmless: &["associations|s immediate|i noheader|n parsable|p parsable2|P quiet|Q readonly|r verbose|v"],
    refused: &[],
};

pub const SSHARE: Syntax = Syntax {
    name: "sshare",
    operands: "",
    harmless: &[
        "accounts|A= all|a clusters|M= format|o= long|l noheader|n parsable|p parsable2|P Users|U users|u= verbose|v",
    ],
    ..SACCTMGR
};

pub fn main(line: Line) -> Ending {
    if let Some(verb) = line.operands.first().filter(|verb| !matches!(&verb.0[..], b"list" | b"show")) {
        return Err(Stop::Usage(format!(
            "`{verb}` is not supported by this queue, whose limits are settings of migd"
        )));
    }
    tell("This queue takes any account, and keeps no list of them. `mosq usage` tells what each has used.");
    Ok(0)
}
