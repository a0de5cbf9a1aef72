//! Tests container images, OSTree, snaps, models and language packages.

mod build_farms;
mod by_digest;
mod exec;
mod https_origin;
mod indexes;
mod languages;
mod ostree;
mod registries;
mod snaps;
mod system_images;
