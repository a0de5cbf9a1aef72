//! Tests package managers and installers that use a node as a proxy, as a mirror or through a mirror list.

mod apk;
mod client_config;
mod clients;
mod installers;
mod manual_recipes;
mod metalinks;
mod mirror_list_urls;
mod mirror_matrix;
mod node_lists;
mod redirected;
mod updates;
