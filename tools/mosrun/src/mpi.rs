//! The settings with which the ranks of an MPI program can run on different nodes.
//!
//! All processes of a job believe that they are on one machine, so MPI libraries would join them by shared memory. That ties
//! them to one node. These variables are the libraries' own, and mean nothing to other programs.

use std::ffi::OsString;

const SETTINGS: [(&str, &str); 9] = [
    // Open MPI: messages, one-sided operations (Debian turns off the component that has them over TCP; that of UCX crashes there),
    // and the table of the ranks' addresses.
    ("OMPI_MCA_btl", "tcp,self"),
    ("OMPI_MCA_osc", "^ucx"),
    ("PMIX_MCA_gds", "hash"),
    // Home's CPUs limit neither the number of ranks nor where they run. The last name is that of Open MPI 5.
    ("OMPI_MCA_hwloc_base_binding_policy", "none"),
    ("OMPI_MCA_rmaps_base_oversubscribe", "1"),
    ("PRTE_MCA_rmaps_default_mapping_policy", ":oversubscribe"),
    // MPICH, and the library through which it sends.
    ("MPIR_CVAR_NOLOCAL", "1"),
    ("UCX_TLS", "tcp,self"),
    ("UCX_NET_DEVICES", "lo"),
];

/// The variables that a spread job gets beside the caller's, whose own values stay.
pub fn variables() -> impl Iterator<Item = (OsString, OsString)> {
    let missing = SETTINGS.into_iter().filter(|(name, _)| std::env::var_os(name).is_none());
    missing.map(|(name, value)| (name.into(), value.into()))
}
