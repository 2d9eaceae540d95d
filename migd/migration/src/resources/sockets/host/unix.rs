//! Names of Unix sockets (unix(7)). Guests that talk to each other do so through this kernel, while home stands in for each
//! name that they take (`migd/net/src/addresses/mod.rs`). A stream to another program has its real socket at home ([`super::mirrored`]).

use super::{Context, mirrored, receiver, refusal};
use crate::sandbox::UNCOVERED;
use crate::syscalls::caller::{bytes_at, person_of};
use crate::syscalls::hooks::SupervisorHooks;
use crate::syscalls::paths::is_of_host;
use crate::syscalls::{Outcome, program};
use checkpoint::inspect::sockets::file_number;
use linux::seccomp::{Answer, Call};
use linux::{socket, socket_address as address};
use net::mirror::Listener;
use net::own_addresses::OwnAddresses;
use net::requests::{AddressRequest, Endpoint, Question};
use nix::errno::Errno;
use std::ffi::OsStr;
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use wire::session::Reply;

/// Decides about a call on a socket of this kind. An error: the arguments are wrong, which the kernel will tell.
pub fn decide(
    call: &Call,
    what: &str,
    copy: BorrowedFd<'_>,
    kind: i32,
    context: &Context<'_>,
) -> Result<Outcome, Errno> {
    let outcome = decide_by_name(call, what, copy, kind, context)?;
    let leads_out =
        matches!(outcome, Outcome::Retreat(_)) && (call.nr, kind) == (libc::SYS_connect, libc::SOCK_STREAM);
    Ok(leads_out.then(|| mirrored::connect(call, copy, context)).flatten().unwrap_or(outcome))
}

/// Like [`decide`], but a call to the socket of another program is for home.
fn decide_by_name(
    call: &Call,
    what: &str,
    copy: BorrowedFd<'_>,
    kind: i32,
    context: &Context<'_>,
) -> Result<Outcome, Errno> {
    let (hooks, sockets) = (context.hooks(), context.sockets);
    let of = |name, file| Endpoint {
        kind,
        protocol: 0,
        name,
        file,
        sharing: Vec::new(),
        person: person_of(call.tid),
    };
    if call.nr == libc::SYS_listen {
        let (name, file) = (socket::name(copy)?, file_number(copy));
        if file.is_some()
            && sockets.mirrors.know_listener(Listener::Unix { name: name.clone(), file }, copy).is_err()
        {
            return Ok(Outcome::Retreat(what.into()));
        }
        let request = AddressRequest::Listen(of(name, file), call.args[1] as i32);
        return Ok(Outcome::native_if(hooks.ask(Question::Address(request)), 0, what));
    }
    let endpoint = of(name_in(call)?, None);
    let reason = format!("{what} to {}", address::unix_label(&endpoint.name));
    let path = address::path(&endpoint.name).map(|path| PathBuf::from(OsStr::from_bytes(path)));
    let binds = call.nr == libc::SYS_bind;
    if binds && socket::name(copy)?.len() > 2 {
        return Err(Errno::EINVAL);
    }
    // A move would take the end of a pair that has a name for that of a server.
    if binds && socket::peer_name(copy).is_ok() {
        return Ok(Outcome::Retreat(reason));
    }
    let Some(path) = path else {
        return Ok(match binds {
            true => bind_abstract(copy, endpoint, hooks, &sockets.own),
            false => Outcome::native_if(
                hooks.ask(Question::Address(AddressRequest::IsServed(endpoint))),
                0,
                reason,
            ),
        });
    };
    let start = program::start_of(call.tid, &path);
    let path = start.join(path);
    if is_of_host(&path) {
        // A machine without a system log has no `/dev/log`.
        let at_home = Path::new(UNCOVERED).join("dev/log");
        let is_missing = !binds
            && path == Path::new("/dev/log")
            && program::place_of(call.tid, &at_home, false) == Err(Errno::ENOENT);
        return Ok(if is_missing { Outcome::NATIVE } else { Outcome::Retreat(reason) });
    }
    // In a shared folder, the kernel here would find home's file in its way.
    if binds && path.parent().is_some_and(|folder| program::place_of(call.tid, folder, true) == Ok(None)) {
        return Ok(Outcome::Retreat(reason));
    }
    Ok(match program::place_of(call.tid, if binds { &start } else { &path }, true) {
        Ok(Some(directory)) if binds => Outcome::native_if(
            hooks.ask(Question::Bind { thread: call.tid as u32, directory, endpoint }),
            0,
            reason,
        ),
        Ok(Some(place)) => Outcome::native_if(hooks.ask(Question::IsOwnSocket(place)), 1, reason),
        // Programs look in this way for daemons that few machines have, such as nscd.
        Err(Errno::ENOENT) if !binds => Outcome::NATIVE,
        _ => Outcome::Retreat(reason),
    })
}

/// The address by which a deputy reaches the socket that a call names. `None`: its path may lead elsewhere for a deputy.
pub fn name_at_home(call: &Call) -> Option<Vec<u8>> {
    let name = name_in(call).ok()?;
    let Some(path) = address::path(&name).map(|path| Path::new(OsStr::from_bytes(path))) else {
        return Some(name);
    };
    let path = program::start_of(call.tid, path).join(path);
    let is_homes = || {
        path.is_absolute()
            && !is_of_host(&path)
            && matches!(program::place_of(call.tid, &path, true), Ok(Some(_)))
    };
    (path == Path::new("/dev/log") || is_homes()).then(|| address::unix(path.as_os_str().as_bytes()))?
}

/// The address in the arguments of a call.
fn name_in(call: &Call) -> Result<Vec<u8>, Errno> {
    let (at, length) = receiver(call)?
        .filter(|&(_, length)| length <= size_of::<libc::sockaddr_un>())
        .ok_or(Errno::EINVAL)?;
    let name = bytes_at(call, at, length)?;
    if name.starts_with(&(libc::AF_UNIX as u16).to_ne_bytes()) { Ok(name) } else { Err(Errno::EINVAL) }
}

/// Takes a name at home, and then here. Home chooses the name if the guest has left that to the kernel.
fn bind_abstract(
    copy: BorrowedFd<'_>,
    endpoint: Endpoint,
    hooks: &dyn SupervisorHooks,
    own: &OwnAddresses,
) -> Outcome {
    let is_chosen = endpoint.name.len() > 2;
    let (kind, mut own) = (endpoint.kind, own.before_bind(false, |release| _ = hooks.ask(release)));
    let reply = hooks.ask(Question::Address(AddressRequest::Hold(endpoint)));
    if let Ok(Reply { result: 0, bytes }) = &reply {
        own.add((kind, bytes.clone()), copy);
    }
    drop(own);
    match reply {
        Ok(reply) if reply.result < 0 => refusal(reply.result),
        Ok(_) if is_chosen => Outcome::NATIVE,
        Ok(reply) => Outcome::Answer(
            socket::bind(copy, &reply.bytes).map_or_else(Answer::Error, |()| Answer::Value(0)),
        ),
        Err(_) => Outcome::Again,
    }
}
