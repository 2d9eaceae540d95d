//! What a process knows of itself and of its machine: rights, limits, settings, `/proc`.

mod belongings;
mod container_images;
mod containers;
mod cpu_time;
mod guest_view;
mod machine_files;
mod rights;
mod same_machine;
mod sandboxes;
mod scheduling;
mod settings;
mod tight_limits;
