//! Tests that a process keeps its settings on all ways, wherever it has made or undone them (`tests/programs/identity/settings/settings.py`).

#[test]
fn settings_are_those_of_a_process_that_has_stayed() {
    let lab = still_lab!(3);
    lab.put("settings.py", include_str!("../../../programs/identity/settings/settings.py"));
    let user = "setpriv --reuid 1234 --regid 1234 --clear-groups --securebits +noroot_locked";
    for (who, what) in [
        (user, "before itself"),
        (user, "after itself"),
        ("", "undone itself"),
        (user, "before exec"),
        (user, "undone fork"),
    ] {
        let run = |migrate: &str| {
            let script = format!(
                "mkdir -m 777 /srv/$$; cd /srv/$$; step=0; {who} mosrun /usr/bin/python3 -S ../settings.py {what} &
                 for node in node2 home node2 node3 home; do
                     until [ -e at$step ]; do kill -0 $! || exit; sleep 0.02; done
                     {migrate} $! $node >&2 || kill -9 $!; touch go$step; step=$((step + 1))
                 done; wait $!"
            );
            lab.sh("node1", &script).ok()
        };
        let (stayed, moved) = (run("true"), run("migrate"));
        let differences: Vec<_> =
            stayed.lines().zip(moved.lines()).filter(|(one, other)| one != other).collect();
        assert!(stayed == moved, "{what}: {differences:#?}");
    }
}
