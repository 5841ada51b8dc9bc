//! The colors of pages and SVG files, in light and dark. Style sheets name them as CSS variables.

/// The style sheet of a page: definitions of the variables, and then the `rules`.
pub(crate) fn with_variables(rules: &str) -> String {
    let [light, dark] = [0, 1].map(|scheme| {
        COLORS.map(|(name, colors)| format!("--{name}: {};", colors[scheme])).join(" ")
    });
    format!(":root {{ {light} }}\n{IF_DARK} {{ :root {{ {dark} }} }}\n{rules}")
}

/// The style sheet of an SVG file: the `rules` with light colors, and again with dark ones.
///
/// Renderers other than browsers, such as librsvg, have no CSS variables. They skip the dark rules.
pub(crate) fn without_variables(rules: &str) -> String {
    let [light, dark] = [0, 1].map(|scheme| {
        COLORS.iter().fold(rules.to_owned(), |rules, (name, colors)| {
            rules.replace(&format!("var(--{name})"), colors[scheme])
        })
    });
    format!("{light}{IF_DARK} {{\n{dark}}}\n")
}

const IF_DARK: &str = "@media (prefers-color-scheme: dark)";

/// The name of each color, and its light and dark value. Those of the curves, `c0` to `c7`, are
/// based on the Okabe-Ito palette, which suits color-blind readers.
const COLORS: [(&str, [&str; 2]); 24] = [
    ("bg", ["#fff", "#14181d"]),
    ("fg", ["#1c2128", "#e3e8ee"]),
    ("muted", ["#59636e", "#9aa5b1"]),
    ("grid", ["#dfe4ea", "#333b45"]),
    ("panel", ["#f6f8fa", "#1d232a"]),
    ("alarm", ["#fdeeee", "#33191d"]),
    ("notice", ["#fff4d9", "#382c10"]),
    ("good", ["#00714f", "#4fdcae"]),
    ("warning", ["#935b00", "#f5bd55"]),
    ("critical", ["#bd1a26", "#ff8a90"]),
    ("replayed", ["#00795a", "#4fdcae"]),
    ("used", ["#a5dcc4", "#235c4a"]),
    ("outlier", ["#f2b138", "#d9992a"]),
    ("false", ["#c9202b", "#e5404b"]),
    ("absent", ["#eef1f4", "#20262e"]),
    ("tick", ["#fff", "#08251c"]),
    ("c0", ["#0072b2", "#4da6e8"]),
    ("c1", ["#d55e00", "#ff8a3d"]),
    ("c2", ["#00875f", "#2fc79b"]),
    ("c3", ["#b05a8f", "#e59cc8"]),
    ("c4", ["#c98900", "#ffbf47"]),
    ("c5", ["#3a9bdc", "#9bd4ff"]),
    ("c6", ["#1c2128", "#fff"]),
    ("c7", ["#8a7f00", "#d8cc3c"]),
];
