//! The web page of a run: whether it learns, whether it can be trusted, and what its owner must do.
//!
//! A plain run, a member, a volunteer and a host's public site each describe themselves as a
//! [`Page`], and [`Page::render`] turns that into one self-contained HTML document. This crate
//! knows nothing about federations, and reads no file but the [`SampleLog`].
//! A page or a [`Chart`] can also become an SVG file.
//! It treats every string as hostile.

mod chart;
mod downsample;
mod fact;
mod figure;
mod html;
mod learning;
mod page;
mod picture;
mod policy;
mod sample_log;
mod text;
mod theme;

pub use chart::{Axis, Chart, Scale, Series};
pub use downsample::{Downsampled, Point, Points};
pub use fact::{Fact, Severity};
pub use learning::format_loss;
pub use page::{
    Answer, FraudBanner, Page, PageBlock, PageLink, PageProgress, PageSection, Refresh, Sample,
    Table,
};
pub use picture::{Picture, PictureRow, RoundCell};
pub use policy::content_security_policy;
pub use sample_log::SampleLog;
pub use text::{count, escape_html, format_count};
