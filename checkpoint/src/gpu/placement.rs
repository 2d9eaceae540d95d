//! Chooses the GPUs on which saved processes resume.

use crate::image::gpu::GpuImage;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The GPUs that a process on this machine may open.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Machine {
    pub driver: String,
    pub gpus: Vec<Candidate>,
}

/// One of them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Candidate {
    pub uuid: String,
    pub model: String,
    /// The minor number of `/dev/nvidiaN`.
    pub minor: u32,
    /// 0 for a GPU that has failed, or that `$CUDA_VISIBLE_DEVICES` excludes.
    pub free_bytes: u64,
}

/// Why the processes cannot resume on a machine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Misfit {
    #[error("it was saved with NVIDIA's driver {saved}, and this machine has {here}")]
    Driver { saved: String, here: String },
    #[error("it had {wanted} of the GPU {model} open, and can open {found} here")]
    TooFew { model: String, wanted: usize, found: usize },
    #[error("it needs {} MiB on the GPU {model}, and {} MiB are free", .wanted >> 20, .free >> 20)]
    NoRoom { model: String, wanted: u64, free: u64 },
}

/// The new UUID of each GPU, by its old one. All processes of a job get the same, as they may share a GPU.
pub type Placement = BTreeMap<String, String>;

/// The model of each GPU of these processes and their memory on it, by its UUID.
fn needs<'a>(
    images: &[&'a GpuImage],
    machine: &Machine,
) -> Result<BTreeMap<&'a str, (&'a str, u64)>, Misfit> {
    if let Some(other) = images.iter().find(|image| image.driver != machine.driver) {
        return Err(Misfit::Driver { saved: other.driver.clone(), here: machine.driver.clone() });
    }
    let mut needs = BTreeMap::new();
    for device in images.iter().flat_map(|image| &image.devices) {
        let (_, bytes) = needs.entry(device.uuid.as_str()).or_insert((device.model.as_str(), 0u64));
        *bytes = bytes.saturating_add(device.bytes);
    }
    Ok(needs)
}

/// Leaves the processes on the GPUs that they had.
pub fn in_place(images: &[&GpuImage], machine: &Machine) -> Result<Placement, Misfit> {
    let stay =
        |(uuid, (model, wanted)): (&str, (&str, u64))| match machine.gpus.iter().find(|gpu| gpu.uuid == uuid)
        {
            None => Err(Misfit::TooFew { model: format!("{model} ({uuid})"), wanted: 1, found: 0 }),
            Some(gpu) if gpu.free_bytes < wanted => {
                Err(Misfit::NoRoom { model: model.into(), wanted, free: gpu.free_bytes })
            }
            Some(_) => Ok((uuid.to_string(), uuid.to_string())),
        };
    needs(images, machine)?.into_iter().map(stay).collect()
}

/// Leaves the processes on their GPUs if these have room. Otherwise the largest need of each model gets the GPU with the most room.
pub fn anywhere(images: &[&GpuImage], machine: &Machine) -> Result<Placement, Misfit> {
    if let Ok(placement) = in_place(images, machine) {
        return Ok(placement);
    }
    let mut needs = Vec::from_iter(needs(images, machine)?);
    needs.sort_by_key(|(_, (_, bytes))| std::cmp::Reverse(*bytes));
    let (mut left, mut placement) = (Vec::from_iter(&machine.gpus), Placement::new());
    left.sort_by_key(|gpu| std::cmp::Reverse(gpu.free_bytes));
    for &(uuid, (model, wanted)) in &needs {
        let Some(at) = left.iter().position(|gpu| gpu.model == model) else {
            let wanted = needs.iter().filter(|(_, (other, _))| *other == model).count();
            let found = machine.gpus.iter().filter(|gpu| gpu.model == model).count();
            return Err(Misfit::TooFew { model: model.into(), wanted, found });
        };
        let gpu = left.remove(at);
        if gpu.free_bytes < wanted {
            return Err(Misfit::NoRoom { model: model.into(), wanted, free: gpu.free_bytes });
        }
        placement.insert(uuid.into(), gpu.uuid.clone());
    }
    Ok(placement)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::gpu::DeviceImage;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    fn image(devices: &[(&str, u64)]) -> GpuImage {
        let device = |(at, &(model, bytes)): (usize, &(&str, u64))| DeviceImage {
            uuid: at.to_string(),
            model: model.into(),
            bytes,
        };
        GpuImage { devices: devices.iter().enumerate().map(device).collect(), ..GpuImage::default() }
    }

    fn machine(first: usize, gpus: &[(&str, u64)]) -> Machine {
        let gpu = |(at, &(model, free_bytes)): (usize, &(&str, u64))| Candidate {
            uuid: at.to_string(),
            model: model.into(),
            free_bytes,
            ..Candidate::default()
        };
        Machine { gpus: (first..).zip(gpus).map(gpu).collect(), ..Machine::default() }
    }

    #[test]
    fn processes_stay_on_a_gpu_that_has_room_for_all_of_them() {
        let (one, here) = (image(&[("H200", 4)]), machine(0, &[("H200", 7), ("H200", 9)]));
        assert_eq!(anywhere(&[&one], &here), Ok([("0".into(), "0".into())].into()));
        assert_eq!(anywhere(&[&one, &one], &here), Ok([("0".into(), "1".into())].into()));
        assert_eq!(
            in_place(&[&one, &one], &here),
            Err(Misfit::NoRoom { model: "H200".into(), wanted: 8, free: 7 })
        );
        let upgraded = Machine { driver: "615".into(), ..here };
        std::assert_matches!(anywhere(&[&one], &upgraded), Err(Misfit::Driver { .. }));
    }

    /// Whether each need can get a GPU of its own, by trying all ways.
    fn can_fit(needs: &[(&str, u64)], gpus: &[(&str, u64)]) -> bool {
        let Some((need, rest)) = needs.split_first() else { return true };
        let without = |at: usize| [&gpus[..at], &gpus[at + 1..]].concat();
        (0..gpus.len()).any(|at| gpus[at].0 == need.0 && gpus[at].1 >= need.1 && can_fit(rest, &without(at)))
    }

    fn gpus() -> impl Strategy<Value = Vec<(&'static str, u64)>> {
        prop::collection::vec((prop::sample::select(vec!["H200", "T4"]), 0..5u64), 0..5)
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]
        #[test]
        fn a_placement_is_found_whenever_one_exists(needs in gpus(), gpus in gpus()) {
            let placement = anywhere(&[&image(&needs)], &machine(10, &gpus));
            prop_assert_eq!(placement.is_ok(), can_fit(&needs, &gpus));
            let mut taken = std::collections::BTreeSet::new();
            for (old, new) in placement.unwrap_or_default() {
                let (need, gpu) = (needs[old.parse::<usize>()?], gpus[new.parse::<usize>()? - 10]);
                prop_assert!(need.0 == gpu.0 && need.1 <= gpu.1 && taken.insert(new));
            }
        }
    }
}
