//! Tests the access rules, the command line, the web UI and the metrics.

mod access;
mod alarms;
mod appearance;
mod client_list;
mod figures;
mod foreign_pages;
mod internal_servers;
mod logins;
mod monitoring;
mod offline;
mod operations;
mod own_work;
mod site_views;
mod top;
mod visitors;
mod web_ui;
mod web_ui_keys;
