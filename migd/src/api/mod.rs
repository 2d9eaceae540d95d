//! The requests of the commands and of the web page, and what each user may see of the answers.

mod answers;
pub mod cluster_view;
mod doctor;
mod events;
pub mod forwarding;
mod moving;
pub mod page;
pub mod server;
pub mod settings;
mod shared_folders;
pub mod signals;
pub mod traffic;
pub mod verbs;
mod views;

use std::sync::OnceLock;

/// What the API keeps between requests.
#[derive(Default)]
pub struct Api {
    views: cluster_view::Views,
    /// The web page, if it is served.
    site: OnceLock<web::Site>,
    traffic: traffic::Watchers,
}
