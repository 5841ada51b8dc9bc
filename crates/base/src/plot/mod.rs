//! SVG charts, inline in a page or as standalone files.
//!
//! Colours are CSS classes and variables from [`STYLE`], so the page chooses a light or dark theme.
//! Series use the colour-blind-safe Okabe-Ito palette, and dash patterns after the eighth. This
//! module escapes all external text.

mod axis;
mod bucket;
mod chart;
mod downsample;
mod number;
mod style;
mod svg;

pub use axis::Scale;
pub use chart::{Axis, Chart, Series};
pub use downsample::DownsampledSeries;
pub use number::{format_bytes, format_duration, format_number, format_si};
pub use style::STYLE;
pub use svg::escape_html;
