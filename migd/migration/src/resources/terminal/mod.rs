//! The job's terminal. It stays open at home, which makes the guests' requests on it.

pub mod home;
mod host;
mod messages;
mod requests;

pub use home::AtHome;
pub use host::OnHost;
pub use messages::Question;
pub use requests::answer;
