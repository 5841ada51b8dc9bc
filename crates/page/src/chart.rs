//! What a line chart shows.

use crate::Points;

/// A line chart. All strings are plain text, which the renderer escapes and bounds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Chart {
    /// Its heading.
    pub title: String,
    /// The horizontal axis. It is time, and so linear from zero, unless it has
    /// [`Scale::LogIfPositive`]. Then it is a setting, and spans only its values.
    pub x: Axis,
    /// The vertical axis.
    pub y: Axis,
    /// Its lines, of which the first is emphasized.
    pub series: Vec<Series>,
    /// Vertical lines with a name, which is shown in the legend.
    pub vertical_lines: Vec<(String, f64)>,
    /// How to read the chart. Only a page shows it, below the chart.
    pub note: String,
}

impl Chart {
    /// Whether its x is a setting, so that the last point of a line is no more recent than others.
    pub(crate) fn is_over_a_setting(&self) -> bool {
        self.x.scale == Scale::LogIfPositive
    }
}

/// A line of a chart.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Series {
    /// Its name in the legend.
    pub name: String,
    /// Its points, in the order in which they are joined.
    pub points: Points,
}

/// An axis of a chart.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Axis {
    /// The quantity and its unit.
    pub label: String,
    /// Whether it may be logarithmic.
    pub scale: Scale,
    /// The unit of its numbers, such as `B`. Empty if the label has it.
    pub unit: &'static str,
}

impl Axis {
    /// An axis whose numbers have no unit.
    pub fn new(label: &str, scale: Scale) -> Self {
        Self { label: label.to_owned(), scale, unit: "" }
    }

    /// The axis with a unit after every number: `200 MB`.
    pub fn with_unit(self, unit: &'static str) -> Self {
        Self { unit, ..self }
    }
}

/// The scale of an axis. An axis with a value that is not positive is always linear.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scale {
    /// Never logarithmic.
    Linear,
    /// Logarithmic, unless the values are too close for that to matter.
    LogIfPositive,
    /// Logarithmic only if the largest values would otherwise flatten the rest of the curve.
    #[default]
    Auto,
}
