//! The versions of the protocol between shepherds, and what each has added.

#[cfg(doc)]
use super::*;

/// Version of the messages. Two shepherds speak the newest that both know ([`crate::transport::link::Link::version`]).
/// So a new version adds messages at the ends of the lists, and changes none.
pub const VERSION: u32 = 55;
/// The first version that has [`ToHost::WriteLag`].
pub const WITH_WRITE_LAG: u32 = 55;
/// The first version that has [`AddressRequest::Device`] and [`AddressRequest::TryRoutePort`].
pub(super) const WITH_DEVICES: u32 = 55;
/// The first version in which a [`Question::NewSocket`] may have an address of its own, and be one of rtnetlink(7).
pub const WITH_BOUND_SOCKETS: u32 = 55;
/// The first version that has [`Errand::Setting`], [`Errand::Lease`] and [`Question::Segments`].
pub(super) const WITH_LEASES: u32 = 54;
/// The first version in which sockets to other machines and programs stay at home, and that has [`Question::NewSocket`].
pub const WITH_CLIENTS: u32 = 52;
/// The first version in which TCP sockets stay at home.
pub const WITH_HOME_TCP: u32 = 49;
/// The first version that has [`ToHost::SharesPositions`].
pub const WITH_SEEKS: u32 = 48;
/// The first version that has [`ToHome::Effort`].
pub const WITH_EFFORT: u32 = 46;
/// The first version in which an empty answer to a request for late pages tells that their process was killed at the source.
pub const WITH_LOST_PAGES: u32 = 44;
/// The first version that has [`ToHost::ComesAlone`] and [`super::super::rounds::Piece::Outline`].
pub const WITH_OUTLINES: u32 = 42;
/// The first version that has [`super::super::rounds::Piece::Alone`].
pub const WITH_EARLY_TASKS: u32 = 41;
/// The first version that has [`ToHost::TakesDescriptors`].
pub const WITH_DESCRIPTORS_IN_FLIGHT: u32 = 40;
/// The first version that gives an epoll the targets that were closed under their numbers.
pub const WITH_CLOSED_TARGETS: u32 = 40;
/// The first version that has [`ToHost::AskStops`] and [`ToHome::Stop`].
pub const WITH_STOP_NUMBERS: u32 = 39;
/// The first version that has [`ToHost::TakesBacklog`].
pub const WITH_BACKLOGS: u32 = 38;
/// The first version that has [`ToHome::Common`] and [`ToHome::Joined`].
pub const WITH_COMMON_PAGES: u32 = 37;
/// The first version whose images have only the CPU masks that a job has chosen ([`crate::syscalls::affinity`]).
pub const WITH_AFFINITIES: u32 = 37;
/// The first version that has [`ToHost::TargetSpeaks`], and whose targets take memfds and deleted files ahead.
pub const WITH_FILES_AHEAD: u32 = 36;
/// The first version that has [`ToHome::Runs`], and whose homes take memory ahead of processes that were born away.
pub const WITH_PROGRAMS: u32 = 35;
/// The first version that has [`ToHome::BornAs`].
pub const WITH_USERS: u32 = 34;
/// The first version that has [`ToHost::MayStay`] and [`ToHome::Stays`].
pub const WITH_VACANCIES: u32 = 33;
/// The first version whose guests use POSIX message queues.
pub const WITH_QUEUES: u32 = 29;
/// The first version whose hosts know of sockets that stay at home.
pub const WITH_HOME_SOCKETS: u32 = 28;
/// The first version whose hosts keep a guest in its sandbox of landlock(7).
pub const WITH_CONFINEMENT: u32 = 27;
/// The first version in which an image has only those signals at a parent's end (`PR_SET_PDEATHSIG`) that no deputy has.
pub const WITH_DEATH_SIGNALS: u32 = 27;
/// The first version that has [`AddressRequest::Release`].
pub const WITH_RELEASE: u32 = 26;
/// The first version that restores an epoll of several processes as one. An older node cannot read their move.
pub const WITH_SHARED_EPOLLS: u32 = 26;
/// The first version that has [`ToHost::Restarts`] and [`ToHome::OutOfMemory`].
pub const WITH_SHORTAGE: u32 = 25;
/// The oldest version that is spoken. It has no patience, no new connections and no checkpoints.
pub const OLDEST: u32 = 23;
