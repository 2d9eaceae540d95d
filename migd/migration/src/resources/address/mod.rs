//! The address that a job has as its own (`mosrun --address`), which goes along with it ([`net::job_address`]).

mod home;
mod host;
mod messages;

pub use home::AtHome;
pub(crate) use home::left_behind;
pub use host::OnHost;

use crate::error::MoveError;
use net::job_address::AddressError;

impl From<AddressError> for MoveError {
    fn from(error: AddressError) -> MoveError {
        MoveError::failed(error)
    }
}
