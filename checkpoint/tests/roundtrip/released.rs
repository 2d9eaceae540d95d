//! Images of earlier releases must open in this one. `tests/released` has a folder for each of them, made by `make`
//! there.

use super::harness::{can_run, installed, migckpt, skip};
use std::fs::{self, File};
use std::path::Path;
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

#[test]
fn images_of_earlier_releases() {
    use std::os::unix::fs::PermissionsExt;
    let test = "images_of_earlier_releases";
    if !can_run(test) || !installed(test, "unshare") {
        return;
    }
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("checkpoint/tests/released");
    let folders = fs::read_dir(releases).expect("lists").flatten().filter(|entry| entry.path().is_dir());
    let folders: Vec<_> = folders.map(|entry| entry.path()).collect();
    assert!(!folders.is_empty());
    for folder in folders {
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
        let mut command = Command::new("unshare");
        command.args(["-mpf", "--kill-child", "--mount-proc", "bash", "-c", RESTORE, "bash"]);
        let done = command.arg(unpacked.path()).arg(migckpt().get_program()).stdin(Stdio::null()).output();
        let done = done.expect("runs");
        let (said, errors) = (String::from_utf8_lossy(&done.stdout), String::from_utf8_lossy(&done.stderr));
        let lacks_registers = errors.contains("(AVX-512)") && !is_x86_feature_detected!("avx512f");
        if lacks_registers || done.status.code() == Some(128 + libc::SIGILL) {
            skip(test, &format!("{} uses instructions that this CPU lacks", folder.display()));
            continue;
        }
        assert!(done.status.success() && said.ends_with("all there\n"), "{folder:?}: {said}{errors}");
    }
}
