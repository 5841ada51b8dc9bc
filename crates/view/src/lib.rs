//! What people see in a browser. Each view describes a `neuroshard_page::Page`.
//!
//! * [`report`]: the page of a run or of several, their table and their diagnosis.
//! * `dashboard`: the page of a member or a volunteer, and its local web server.
//! * `site`: a host's public page and weights, as static files.
//!
//! The last two need the cargo feature `federation`. A view only reads what it shows. This crate is
//! a leaf: the core never imports it.

// Helpers that only the federation calls are unused without it. The default build checks them all.
#![cfg_attr(not(feature = "federation"), allow(dead_code, unused_imports))]

pub mod report;

cfg_select! {
    feature = "federation" => {
        pub mod dashboard;
        pub mod site;
    }
    _ => {}
}
