//! uname(2) on a host whose kernel is not home's. Programs find headers and modules by the release, and a UTS namespace has only
//! the names of its own.

/// Length of a field of `struct utsname`.
const FIELD: usize = 65;

fn setting(name: &str) -> Vec<u8> {
    let text = std::fs::read(format!("/proc/sys/kernel/{name}")).unwrap_or_default();
    text.strip_suffix(b"\n").unwrap_or(&text).to_vec()
}

/// Release and version of this node's kernel.
pub fn kernel() -> [Vec<u8>; 2] {
    ["osrelease", "version"].map(setting)
}

/// This node's `struct utsname`.
pub fn answer() -> Vec<u8> {
    let ([release, version], machine) = (kernel(), std::env::consts::ARCH.into());
    let fields = [setting("ostype"), setting("hostname"), release, version, machine, setting("domainname")];
    let padded = |field: Vec<u8>| field.into_iter().take(FIELD - 1).chain(std::iter::repeat(0)).take(FIELD);
    fields.into_iter().flat_map(padded).collect()
}
