//! Home's messages about a job's own address.

use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use wire::parcel::Message;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum Notice {
    /// The guests that come have this address.
    Comes(IpAddr),
    /// Home has heard that they run, so their source never will again. The host may answer for the address.
    Open,
}

impl Message for Notice {
    const NAME: &'static str = "address";
}
