//! Semaphores, message queues and segments of System V, and POSIX message queues. They stay at home, which makes each call.

mod home;
mod host;
mod messages;
mod queue_calls;
mod queues;
mod segment_calls;
mod segments;
mod system_v;
mod system_v_calls;

pub use home::AtHome;
pub use host::OnHost;
