//! Writes that fail after the guest has gone on.

use crate::support::{Join, mounted, text};
use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::mpsc::channel;

const WRITES: &str = r#"
import errno, os, sys
fd = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT); print("open", flush=True); sys.stdin.read()
print(os.write(fd, bytes(1 << 17)))
try: os.close(fd)
except OSError as error: print(errno.errorcode[error.errno])
"#;

#[test]
fn after_a_lost_write_the_close_fails_and_nothing_is_replaced_or_removed() {
    in_own_process!();
    mounted(Join::Tcp, |m| {
        let disk = "mkdir disk && mount -t tmpfs -o size=4g none disk && echo good >disk/old && echo input >disk/input";
        text(m.with_mounts_of_home(&m.scratch, disk));
        let (tell, told) = channel();
        m.home.set_on_lost_data(None, move |path, errno| {
            _ = tell.send((path.file_name().map(ToOwned::to_owned), errno))
        });
        let path = |name: &str| m.path(m.scratch.join("disk").join(name));
        let mut writer = Command::new("python3");
        writer.args(["-c", WRITES]).arg(path("new")).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut writer = writer.spawn().expect("python3");
        let mut said = BufReader::new(writer.stdout.take().expect("piped")).lines().map_while(Result::ok);
        assert_eq!(said.next().as_deref(), Some("open"));
        // The host knows of room that is gone.
        text(m.with_mounts_of_home(&m.scratch, "mount -o remount,size=64k disk"));
        assert!(writer.wait().expect("ends").success());
        assert_eq!(said.collect::<Vec<_>>(), ["131072", "ENOSPC"]);
        assert_eq!(told.recv().expect("told"), (Some("new".into()), nix::Error::ENOSPC));
        assert!(m.home.has_lost_data());
        let changes = [
            fs::rename(path("new"), path("old")),
            fs::remove_file(path("input")),
            fs::write(path("old"), ""),
        ];
        assert_eq!(
            changes.map(|done| done.err().and_then(|error| error.raw_os_error())),
            [Some(libc::ENOSPC); 3]
        );
        fs::remove_file(path("new")).expect("the damaged file can go");
        assert_eq!(text(m.with_mounts_of_home(&m.scratch, "cat disk/*")), "input\ngood\n");
    });
}
