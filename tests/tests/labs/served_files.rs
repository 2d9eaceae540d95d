//! Tests jobs whose files a server has, as on NFS. bindfs stands for one here, and `tests/nfs` has a real one.

use crate::steps::{lab, start, tour};
use systest::lab::wait_for;
use systest::require_labs;

#[test]
fn a_new_file_is_not_taken_for_a_removed_one_with_its_number() {
    require_labs!();
    const REMAKES: &str = r#"
import pathlib, shutil
wait("0")
for turn in range(100):
    file = pathlib.Path(f"served/{turn}/file"); file.parent.mkdir(); file.write_text(str(turn))
    os.link(file, f"{file}2"); assert os.path.samefile(file, f"{file}2") and file.read_text() == str(turn)
    shutil.rmtree(f"served/{turn}" if turn % 2 else f"plain/{turn}")
"#;
    let lab = lab();
    if lab.sh("node1", "command -v bindfs").status != 0 {
        return skips::skip_this("there is no bindfs here");
    }
    let _server =
        lab.start("node1", "cd /srv/jobs && mkdir -m 777 plain served && exec bindfs -f plain served");
    wait_for("the mount", || (lab.sh("node1", "mountpoint /srv/jobs/served").status == 0).then_some(()));
    let running = start(&lab, REMAKES);
    tour(&lab, &["node2"]);
    running.end().ok();
}
