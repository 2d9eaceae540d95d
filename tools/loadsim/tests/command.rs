//! Runs `loadsim` as users do.

use std::process::{Command, Output};

fn loadsim(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_loadsim")).args(arguments).output().expect("it starts")
}

#[test]
fn a_trace_a_cluster_a_chart() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = |name: &str| directory.path().join(name).to_str().expect("plain").to_string();
    let (trace, cluster, chart) = (path("jobs"), path("nodes"), path("load.svg"));
    std::fs::write(&trace, "{\"cpu_ms\": 20000}\n{\"cpu_ms\": 20000, \"at_ms\": 500, \"home\": \"big\"}\n")
        .expect("written");
    std::fs::write(&cluster, "[[node]]\ncount = 2\n[[node]]\nname = \"big\"\ncpus = 4\n").expect("written");
    let run = |more: &[&str]| {
        let plain = ["run", "--trace", trace.as_str(), "--cluster", cluster.as_str()];
        loadsim(&[&plain, more].concat())
    };
    let output = run(&["--json", "--chart", &chart, "--set", "hysteresis=0.5"]);
    assert!(output.status.success(), "{output:?}");
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(report["jobs"], 2);
    assert!(report["makespan_secs"].as_f64().expect("a number") < 22.0, "{report}");
    assert!(std::fs::read_to_string(&chart).expect("drawn").contains("</svg>"));
    assert!(String::from_utf8_lossy(&run(&[]).stdout).contains("makespan"));

    for (more, says) in [
        (["--rule", "nobody"], "no rule `nobody`"),
        (["--set", "hysteresis"], "not KEY=VALUE"),
        (["--set", "hysteresis=7"], "between"),
        (["--set", "colour=red"], "no setting `colour`"),
    ] {
        let output = run(&more);
        let told = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success() && told.contains(says), "{told}");
        mock_daemon::assert_three_parts(&output, "loadsim");
    }
    std::fs::write(&trace, "{\"cpu_ms\": 20000}\n{\"cpu\": 1}\n").expect("written");
    assert!(String::from_utf8_lossy(&run(&[]).stderr).contains("line 2"));
    std::fs::write(&trace, "{\"home\": \"elsewhere\"}\n").expect("written");
    assert!(String::from_utf8_lossy(&run(&[]).stderr).contains("no such node"));
}
