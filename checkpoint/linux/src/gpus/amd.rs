//! Finds AMD's GPUs in sysfs: the topology of the compute driver (KFD) names them, and their DRM devices have the rest.
//!
//! All of them share `/dev/kfd`, through which a process reaches only the GPUs whose file in `/dev/dri` it may open.

use super::{Gpu, GpuClass, GpuMemory};
use crate::control_groups::devices::CharDevice;
use std::fs;
use std::path::Path;

/// The GPUs in the order in which ROCm numbers them.
pub fn gpus() -> Vec<Gpu> {
    gpus_in(Path::new("/sys/class"))
}

fn gpus_in(classes: &Path) -> Vec<Gpu> {
    let nodes = classes.join("kfd/kfd/topology/nodes");
    let entries = fs::read_dir(&nodes).into_iter().flatten().flatten();
    let mut numbers = Vec::from_iter(entries.filter_map(|it| it.file_name().to_str()?.parse::<u32>().ok()));
    numbers.sort_unstable();
    let properties =
        |number: &u32| fs::read_to_string(nodes.join(number.to_string()).join("properties")).ok();
    numbers.iter().filter_map(|number| describe(classes, &properties(number)?)).collect()
}

/// The GPU of a node of the topology. `None` for a CPU.
fn describe(classes: &Path, properties: &str) -> Option<Gpu> {
    let property = |name: &str| {
        let value = properties.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value?.parse::<u64>().ok().filter(|value| *value > 0)
    };
    property("simd_count")?;
    let render_minor = property("drm_render_minor")?;
    let device = classes.join(format!("drm/renderD{render_minor}/device"));
    let text = |name: &str| Some(fs::read_to_string(device.join(name)).ok()?.trim().to_string());
    let number = |name: &str| text(name)?.parse::<u64>().ok();
    let architecture = || {
        let version = property("gfx_target_version").unwrap_or(0);
        format!("gfx{}{:x}{:x}", version / 10_000, version / 100 % 100, version % 100)
    };
    let memory = |(total_bytes, used_bytes): (u64, u64)| GpuMemory {
        total_bytes,
        used_bytes,
        free_bytes: total_bytes.saturating_sub(used_bytes),
    };
    Some(Gpu {
        uuid: property("unique_id").map(|id| format!("GPU-{id:016x}")).unwrap_or_default(),
        model: text("product_name").filter(|name| !name.is_empty()).unwrap_or_else(architecture),
        class: GpuClass::Amd,
        files: files_of(&device),
        memory: number("mem_info_vram_total").zip(number("mem_info_vram_used")).map(memory),
        busy_percent: number("gpu_busy_percent").map(|percent| percent.min(100) as u32),
        fault: None,
    })
}

/// `/dev/dri/cardN` and `/dev/dri/renderDN`.
fn files_of(device: &Path) -> Vec<CharDevice> {
    let file = |entry: fs::DirEntry| {
        let numbers = fs::read_to_string(entry.path().join("dev")).ok()?;
        let (major, minor) = numbers.trim().split_once(':')?;
        Some(CharDevice { major: major.parse().ok()?, minor: minor.parse().ok()? })
    };
    let mut files =
        Vec::from_iter(fs::read_dir(device.join("drm")).into_iter().flatten().flatten().filter_map(file));
    files.sort_unstable();
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nodes_of_the_topology_that_compute_are_gpus() {
        let classes = tempfile::tempdir().expect("a folder");
        for (path, text) in [
            ("kfd/kfd/topology/nodes/0/properties", "simd_count 0\ndrm_render_minor 0\n"),
            (
                "kfd/kfd/topology/nodes/10/properties",
                "simd_count 416\ngfx_target_version 90010\ndrm_render_minor 129\n",
            ),
            ("kfd/kfd/topology/nodes/2/properties", "simd_count 1216\ndrm_render_minor 128\nunique_id 255\n"),
            ("drm/renderD128/device/product_name", "AMD Instinct MI300X OAM\n"),
            ("drm/renderD128/device/mem_info_vram_total", "1000\n"),
            ("drm/renderD128/device/mem_info_vram_used", "300\n"),
            ("drm/renderD128/device/gpu_busy_percent", "42\n"),
            ("drm/renderD128/device/drm/card1/dev", "226:1\n"),
            ("drm/renderD128/device/drm/renderD128/dev", "226:128\n"),
        ] {
            let path = classes.path().join(path);
            fs::create_dir_all(path.parent().expect("a parent")).expect("made");
            fs::write(path, text).expect("written");
        }
        let [first, second] = &gpus_in(classes.path())[..] else { panic!("there are not two GPUs") };
        assert_eq!((first.kind(), second.kind()), ("mi300x".into(), "gfx90a".into()));
        assert_eq!(first.uuid, "GPU-00000000000000ff");
        assert_eq!(first.files, [1, 128].map(|minor| CharDevice { major: 226, minor }));
        assert_eq!((first.memory.map(|it| it.free_bytes), first.busy_percent), (Some(700), Some(42)));
    }
}
