//! The environment variables by which programs select among the GPUs of their job.

use crate::variables::Variables;

/// The variable that holds a [`GpuSelector`], so that a step can select anew whatever its script has changed.
const VARIABLE: &str = "MOSQ_GPU_SELECTOR";

/// The library through which programs use the GPUs of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GpuRuntime {
    /// NVIDIA's.
    Cuda,
    /// AMD's.
    Rocm,
}

impl GpuRuntime {
    fn name(self) -> &'static str {
        match self {
            GpuRuntime::Cuda => "cuda",
            GpuRuntime::Rocm => "rocm",
        }
    }
}

/// How the processes of a job name its GPUs on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GpuSelector {
    /// Who reads the names.
    pub runtime: GpuRuntime,
    /// An index or a UUID for each GPU, in the order of the job's share.
    pub names: Vec<String>,
}

impl GpuSelector {
    /// Sets the variables that select the GPUs at these places of the share, or else all.
    pub fn select(&self, places: Option<&[u32]>, all: &mut Variables) {
        let is_chosen = |place: &u32| places.is_none_or(|places| places.contains(place));
        let chosen = (0..).zip(&self.names).filter(|(place, _)| is_chosen(place));
        let chosen = Vec::from_iter(chosen.map(|(_, name)| name.as_str()));
        all.set(VARIABLE, format!("{}:{}", self.runtime.name(), self.names.join(",")));
        match self.runtime {
            GpuRuntime::Cuda => {
                all.set("CUDA_VISIBLE_DEVICES", chosen.join(","));
                // By default CUDA puts the fastest GPU first. An index must mean the same in all steps.
                all.set_some("CUDA_DEVICE_ORDER", (!chosen.is_empty()).then_some("PCI_BUS_ID"));
            }
            GpuRuntime::Rocm => {
                all.set("ROCR_VISIBLE_DEVICES", chosen.join(","));
                // HIP applies this variable to what the first one has left.
                let indices = Vec::from_iter((0..chosen.len()).map(|index| index.to_string()));
                all.set("CUDA_VISIBLE_DEVICES", indices.join(","));
            }
        }
    }

    /// Reads the variables of [`GpuSelector::select`]. Absent: the node has no GPUs.
    pub fn read(variable: impl Fn(&str) -> Option<String>) -> Option<GpuSelector> {
        let text = variable(VARIABLE)?;
        let (runtime, names) = text.split_once(':')?;
        Some(GpuSelector {
            runtime: [GpuRuntime::Cuda, GpuRuntime::Rocm].into_iter().find(|it| it.name() == runtime)?,
            names: names.split_terminator(',').map(String::from).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn selected(runtime: GpuRuntime, names: &[&str], places: Option<&[u32]>) -> BTreeMap<String, String> {
        let selector = GpuSelector { runtime, names: names.iter().map(ToString::to_string).collect() };
        let mut all = Variables::default();
        selector.select(places, &mut all);
        let pair = |text: String| text.split_once('=').map(|(name, value)| (name.into(), value.into()));
        let all =
            BTreeMap::<String, String>::from_iter(all.0.iter().filter_map(|text| pair(text.to_string())));
        assert_eq!(GpuSelector::read(|name| all.get(name).cloned()), Some(selector));
        all
    }

    #[test]
    fn a_rank_sees_the_gpus_at_its_places() {
        let cuda = selected(GpuRuntime::Cuda, &["MIG-a", "MIG-b"], Some(&[1]));
        assert_eq!([&cuda["CUDA_VISIBLE_DEVICES"], &cuda["CUDA_DEVICE_ORDER"]], ["MIG-b", "PCI_BUS_ID"]);
        let rocm = selected(GpuRuntime::Rocm, &["0", "1", "2"], Some(&[1, 2]));
        assert_eq!([&rocm["ROCR_VISIBLE_DEVICES"], &rocm["CUDA_VISIBLE_DEVICES"]], ["1,2", "0,1"]);
        assert_eq!(selected(GpuRuntime::Cuda, &[], None)["CUDA_VISIBLE_DEVICES"], "");
    }
}
