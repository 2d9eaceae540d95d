//! What NVIDIA's kernel driver reports in `/proc`: the numbers of device files, and the GPUs of a machine that lacks the library.

use super::Gpu;
use crate::control_groups::devices::CharDevice;
use std::fs;

/// The major number of `/dev/nvidia0`, `/dev/nvidia1` and so on (Documentation/admin-guide/devices.txt).
const CARD_MAJOR: u32 = 195;

/// `/dev/nvidiaN`.
pub fn card_file(minor: u32) -> CharDevice {
    CharDevice { major: CARD_MAJOR, minor }
}

/// The two files in `/dev/nvidia-caps` that grant access to a MIG instance of the GPU with this minor number.
pub(super) fn mig_files(card: u32, gpu_instance: u32, compute_instance: u32) -> Vec<CharDevice> {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let (majors, minors) = (read("/proc/devices"), read("/proc/driver/nvidia-caps/mig-minors"));
    find_mig_files(&majors, &minors, &format!("gpu{card}/gi{gpu_instance}"), compute_instance)
}

fn find_mig_files(majors: &str, minors: &str, gpu_instance: &str, compute_instance: u32) -> Vec<CharDevice> {
    let major = majors.lines().find_map(|line| line.strip_suffix(" nvidia-caps")?.trim().parse().ok());
    let file = |name: String| {
        let minor = minors.lines().find_map(|line| line.strip_prefix(&name)?.trim().parse().ok());
        Some(CharDevice { major: major?, minor: minor? })
    };
    let names = [format!("{gpu_instance}/access"), format!("{gpu_instance}/ci{compute_instance}/access")];
    names.into_iter().filter_map(file).collect()
}

/// The whole GPUs in the order of the PCI bus, without their memory, use and health.
pub fn gpus() -> Vec<Gpu> {
    let entries = fs::read_dir("/proc/driver/nvidia/gpus").into_iter().flatten().flatten();
    let mut folders = Vec::from_iter(entries.map(|entry| entry.path()));
    folders.sort();
    folders.iter().filter_map(|folder| parse(&fs::read_to_string(folder.join("information")).ok()?)).collect()
}

fn parse(information: &str) -> Option<Gpu> {
    let field = |name| information.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let minor = field("Device Minor:")?.parse().ok()?;
    // The driver prints question marks until a program has used the GPU.
    let uuid = field("GPU UUID:").filter(|uuid| !uuid.contains('?')).unwrap_or_default();
    Some(Gpu {
        uuid: uuid.into(),
        model: field("Model:")?.into(),
        files: vec![card_file(minor)],
        ..Gpu::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mig_instance_has_the_files_of_its_gpu_instance_and_its_compute_instance() {
        let majors = "195 nvidia\n234 nvidia-caps-imex-channels\n235 nvidia-caps\n";
        let minors = "config 1\ngpu0/gi1/access 12\ngpu0/gi1/ci0/access 13\ngpu0/gi11/access 102\ngpu0/gi1/ci1/access 14\n";
        let wanted = [12, 14].map(|minor| CharDevice { major: 235, minor });
        assert_eq!(find_mig_files(majors, minors, "gpu0/gi1", 1), wanted);
        assert_eq!(find_mig_files("195 nvidia\n", minors, "gpu0/gi1", 1), []);
    }

    #[test]
    fn the_information_of_a_gpu_has_its_model_and_its_file() {
        let gpu = parse("Model: \t\t NVIDIA H200\nIRQ: \t 9\nGPU UUID: \t GPU-12ab\nDevice Minor: \t 3\n");
        let gpu = gpu.expect("parsed");
        assert_eq!((&*gpu.model, &*gpu.uuid, &*gpu.files), ("NVIDIA H200", "GPU-12ab", &[card_file(3)][..]));
        let unused = parse("Model: T4\nGPU UUID: GPU-????\nDevice Minor: 0\n").expect("parsed");
        assert_eq!(unused.uuid, "");
        assert_eq!(parse("Model: T4\n"), None);
    }
}
