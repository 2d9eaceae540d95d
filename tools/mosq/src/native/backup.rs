//! `mosq backup` and `mosq restore`.

use crate::stop::{Ending, unexpected};
use api::{ApiError, ErrorKind, quantity};
use command_line::arguments::Common;
use command_line::output;
use queue_api::{Request, Response, Restored, Text};
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

/// The bytes of one request.
const PIECE: u64 = 256 << 10;

fn failure<'a>(what: &'a str, path: &'a Path) -> impl Fn(io::Error) -> ApiError + 'a {
    move |error| {
        output::error(ErrorKind::Failed, what, &format!("{}: {error}", path.display()), "name another file")
    }
}

/// An earlier backup at that path stays until the new one is whole and on disk.
pub fn write(common: &Common, path: &Path) -> Ending {
    let failed = failure("no backup was made", path);
    if path.metadata().is_ok_and(|found| !found.is_file()) {
        return Err(failed(io::Error::other("it is no regular file")).into());
    }
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(".".as_ref());
    let (mut client, mut bytes) = (super::connect(common)?, 0);
    let mut answer = client.call(&Request::Backup)?;
    let mut file = tempfile::NamedTempFile::new_in(folder).map_err(&failed)?;
    while let Response::Bytes(piece) = answer {
        file.write_all(&piece.0).map_err(&failed)?;
        bytes += piece.0.len() as u64;
        answer = client.receive()?;
    }
    file.as_file().sync_all().map_err(&failed)?;
    file.persist(path).map_err(|error| failed(error.error))?;
    File::open(folder).and_then(|folder| folder.sync_all()).map_err(&failed)?;
    match common.json {
        true => output::json(&serde_json::json!({ "file": path.to_string_lossy(), "bytes": bytes })),
        false => {
            output::line(&format!("{} has the queue's state, {}", path.display(), quantity::bytes(bytes)))
        }
    }
    Ok(0)
}

pub fn restore(common: &Common, path: &Path) -> Ending {
    let failed = failure("the backup was not restored", path);
    let (file, mut client) = (File::open(path).map_err(&failed)?, super::connect(common)?);
    let restored = loop {
        let mut piece = Vec::new();
        (&file).take(PIECE).read_to_end(&mut piece).map_err(&failed)?;
        match client.call(&Request::Restore(Text(piece)))? {
            Response::Done => {}
            Response::Restored(restored) => break restored,
            other => return Err(unexpected(&other).into()),
        }
    };
    let Restored { jobs, services, held } = restored;
    if common.json {
        output::json(&restored);
        return Ok(0);
    }
    output::line(&format!("jobs added: {jobs}; services added: {services}"));
    if held > 0 {
        output::line(&format!(
            "jobs that may have run since the backup, and wait for `mosq release` or `mosq cancel`: {held}"
        ));
    }
    Ok(0)
}
