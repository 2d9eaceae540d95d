//! Jobs with GPUs, in labs whose nodes have stand-ins for NVIDIA's libraries (`programs/gpus`).

mod saving;
mod scheduling;

use std::fs;
use std::process::Command;
use systest::lab::{Lab, Ran};

const H200: &str = "NVIDIA H200";

/// The stand-ins: the name of each library, and its source.
const LIBRARIES: &[(&str, &str)] = &[
    ("libnvidia-ml.so.1", include_str!("../../../programs/gpus/nvml.c")),
    ("libcuda.so.1", include_str!("../../../programs/gpus/cuda.c")),
];

/// A lab with a node for each list of GPU models (see `install.sh`), and these further settings. Each node has four CPUs, its GPUs in
/// `/run/stand-in-gpus`, and the [`LIBRARIES`] in `/srv/lib`, where all of its processes find them. They share `/data`.
fn cluster(nodes: &[&[&str]], settings: &[&str]) -> Lab {
    let mut options = vec!["--cpus-per-node", "0", "--mem-per-node", "4G", "--shared", "/data"];
    options.extend(["cpus=4", "queue.kill_wait=1s"].iter().chain(settings).flat_map(|it| ["--set", it]));
    let lab = Lab::up_with(nodes.len() as u32, &options);
    let built = tempfile::tempdir().expect("a folder");
    for (library, source) in LIBRARIES {
        fs::write(built.path().join("source.c"), source).expect("written");
        let soname = format!("-Wl,-soname,{library}");
        let arguments = ["-shared", "-fPIC", "-pthread", &soname, "-o", library, "source.c"];
        Ran::of(Command::new("cc").current_dir(&built).args(arguments)).ok();
    }
    for (number, models) in (1..).zip(nodes) {
        let node = format!("node{number}");
        lab.sh(&node, "chmod 777 /data /srv && mkdir -m 755 /srv/lib").ok();
        for (library, _) in LIBRARIES {
            fs::copy(built.path().join(library), lab.srv(&node, "lib").join(library)).expect("copied");
        }
        fs::write(lab.srv(&node, "install.sh"), include_str!("../../../programs/gpus/install.sh"))
            .expect("written");
        let models: String = models.iter().map(|model| format!(" '{model}'")).collect();
        lab.sh(&node, &format!("bash /srv/install.sh{models}")).ok();
    }
    lab
}
