//! Images and checkpoints of earlier releases must open in this one. `tests/released` has a folder for each release, made
//! by the scripts there.

use super::harness::{can_run, installed, migckpt};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Restores the sample in the place where it was saved, `/var/tmp/released-sample`, with a `/var/tmp` and PIDs of its
/// own. The command is copied first, as the build may lie in `/var/tmp`.
const RESTORE: &str = r#"
cd "$1"; cp "$2" migckpt
mount -t tmpfs tmpfs /var/tmp
cp -a . /var/tmp/released-sample
cd /var/tmp/released-sample
: >out; touch go
./migckpt restore --other-files --other-cpu img </dev/null >&2
status=$?
tr -d '\0' <out
exit $status"#;

fn unpack(from: &Path, to: &Path) {
    let packed = File::open(from).expect("opens");
    zstd::stream::copy_decode(packed, File::create(to).expect("creates")).expect("unpacks");
}

fn released() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("checkpoint/tests/released")
}

/// The folders of the releases that have a sample of this name.
fn releases_with(sample: &str) -> Vec<PathBuf> {
    let folders = fs::read_dir(released()).expect("lists").flatten().map(|entry| entry.path());
    let folders: Vec<_> = folders.filter(|folder| folder.join(sample).exists()).collect();
    assert!(!folders.is_empty());
    folders
}

/// Runs a script that restores the sample in `unpacked`, and checks that the output ends with `wanted`.
fn restore(release: &Path, script: &str, unpacked: &Path, wanted: &str) {
    let mut command = Command::new("unshare");
    command.args(["-mpf", "--kill-child", "--mount-proc", "bash", "-c", script, "bash"]);
    let done =
        command.arg(unpacked).arg(migckpt().get_program()).stdin(Stdio::null()).output().expect("runs");
    let (said, errors) = (String::from_utf8_lossy(&done.stdout), String::from_utf8_lossy(&done.stderr));
    assert!(done.status.success() && said.ends_with(wanted), "{release:?}: {said}{errors}");
}

/// The guest of `ee226f4d` has jumps in its `stat`, `read` and `write` that lead to code which its host had put there.
#[test]
fn checkpoints_and_journals_of_earlier_releases() {
    if !can_run() || !installed("unshare") {
        return;
    }
    for folder in releases_with("series.tar.zst") {
        let unpacked = tempfile::tempdir().expect("a directory");
        unpack(&folder.join("series.tar.zst"), &unpacked.path().join("series.tar"));
        let wanted = if folder.ends_with("ee226f4d") { "\n3 patches\nall there\n" } else { "\nall there\n" };
        restore(&folder, include_str!("../released/restore-series"), unpacked.path(), wanted);
    }
}

#[test]
fn images_of_earlier_releases() {
    use std::os::unix::fs::PermissionsExt;
    if !can_run() || !installed("unshare") {
        return;
    }
    for folder in releases_with("process.img.zst") {
        let unpacked = tempfile::tempdir().expect("a directory");
        let at = |name: &str| unpacked.path().join(name);
        fs::create_dir(at("img")).expect("creates");
        unpack(&folder.join("process.img.zst"), &at("img/process.img"));
        unpack(&folder.join("sample.zst"), &at("sample"));
        fs::set_permissions(at("sample"), fs::Permissions::from_mode(0o755)).expect("a program");
        fs::copy(folder.join("kept"), at("kept")).expect("copies");
        // The image can be read to its end on any CPU.
        let verified = migckpt().arg("verify").arg(at("img")).output().expect("runs");
        assert!(verified.status.success(), "{folder:?}: {}", String::from_utf8_lossy(&verified.stderr));
        restore(&folder, RESTORE, unpacked.path(), "all there\n");
    }
}
