//! The keeper's messages, and the positions of the files that it shares with the job.
//!
//! A restore opens the job's files anew, and cuts them back. From then on, the keeper's own position in such a file is wrong, and so is
//! that of the shell which has opened it.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::os::fd::AsFd;

pub struct Messages {
    /// The standard output and error, as far as they are files that are written at their ends.
    files: Vec<File>,
    is_in_file: bool,
    has_restarted: bool,
    /// The messages that wait for the job's end.
    waiting: String,
}

fn plain_file(stream: impl AsFd) -> Option<File> {
    let file = File::from(stream.as_fd().try_clone_to_owned().ok()?);
    file.metadata().ok()?.is_file().then_some(file)
}

impl Messages {
    pub fn new() -> Messages {
        let streams = [plain_file(io::stdout()), plain_file(io::stderr())];
        let is_at_end =
            |mut file: &File| file.stream_position().ok() == file.metadata().ok().map(|it| it.len());
        let is_in_file = streams[1].is_some();
        let files = streams.into_iter().flatten().filter(is_at_end).collect();
        Messages { files, is_in_file, has_restarted: false, waiting: String::new() }
    }

    /// Tells of a restart. A file gets the message at the job's end, as the restore would cut it off.
    pub fn tell_restart(&mut self, text: &str) {
        self.has_restarted = true;
        self.add(text);
        if !self.is_in_file {
            self.write();
        }
    }

    /// Tells the last message, if there is one. The job has ended.
    pub fn finish(mut self, text: Option<&str>) {
        self.files
            .iter_mut()
            .filter(|_| self.has_restarted)
            .for_each(|file| drop(file.seek(SeekFrom::End(0))));
        text.inspect(|text| self.add(text));
        self.write();
    }

    fn add(&mut self, text: &str) {
        self.waiting +=
            &format!("mosrun: {}\n", text.replace(|letter: char| letter.is_control() && letter != '\n', "?"));
    }

    fn write(&mut self) {
        let _ = io::stderr().write_all(std::mem::take(&mut self.waiting).as_bytes());
    }
}
