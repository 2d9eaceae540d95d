//! A flag that is in JSON, and takes no byte in the daemons' binary protocol. That protocol has no names of fields, so
//! an older daemon could not read a structure that has grown.

use serde::{Deserialize, Deserializer, Serializer};

pub fn serialize<S: Serializer>(flag: &bool, to: S) -> Result<S::Ok, S::Error> {
    if to.is_human_readable() { to.serialize_bool(*flag) } else { to.serialize_unit() }
}

pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
    if from.is_human_readable() { bool::deserialize(from) } else { <()>::deserialize(from).map(|()| false) }
}
