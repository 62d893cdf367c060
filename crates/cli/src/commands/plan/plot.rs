//! Renders a placement comparison as SVG, with a row per method, a bar per node, and a common scale for each measure.

use std::fmt::{self, Display, Formatter};

use tenure_api::views::{ComparisonView, MethodView};
use tenure_control::placement::hashing::unevenness;

use crate::commands::show;

/// The x coordinate of the first panel, in pixels.
const LEFT: f64 = 290.0;
const TOP: f64 = 86.0;
/// The size of a panel in pixels. `COLUMN` and `ROW` add the spacing between panels.
const WIDTH: f64 = 330.0;
const HEIGHT: f64 = 84.0;
const COLUMN: f64 = WIDTH + 70.0;
const ROW: f64 = HEIGHT + 28.0;
/// A bar is highlighted if it exceeds the mean by more than this factor.
const HIGHLIGHT_FACTOR: f64 = 1.25;

const STYLE: &str = "svg { background: #fff; color: #24292f; fill: currentColor; font: 12px system-ui, sans-serif } \
    .head { font-size: 14px; font-weight: 600 } rect { fill: #4c78a8 } .high { fill: #d1742b } \
    path { stroke: currentColor; stroke-dasharray: 4 3 } \
    @media (prefers-color-scheme: dark) { svg { background: #14181d; color: #dde3ea } }";

pub(super) struct Plot<'c>(pub(super) &'c ComparisonView);

impl Display for Plot<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let columns = if self.0.is_measured() { 2.0 } else { 1.0 };
        let (width, height) = (LEFT + COLUMN * columns, TOP + ROW * self.0.methods.len() as f64);
        writeln!(
            f,
            r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}"><style>{STYLE}</style>"#
        )?;
        text(f, (16.0, 26.0), "head", &title(self.0))?;
        text(
            f,
            (16.0, 44.0),
            "",
            &format!(
                "Each bar is a node; orange is above {HIGHLIGHT_FACTOR} × the mean (dashed). The number is maximum ÷ mean."
            ),
        )?;
        for (row, method) in self.0.methods.iter().enumerate() {
            let top = TOP + ROW * row as f64 + 14.0;
            text(f, (16.0, top), "head", &method.name)?;
            let moves = [("leaves", method.node_goes), ("joins", method.node_comes)];
            let moves = moves.map(|(verb, it)| format!("a node {verb}: {} moved, {} needed", it.moved, it.needed));
            for (line, words) in
                (1..).zip(moves.into_iter().chain(ignores(method).iter().map(|it| format!("ignores {it}"))))
            {
                text(f, (16.0, top + 17.0 * f64::from(line)), "", &words)?;
            }
        }
        self.column(f, LEFT, "weight", |method| &method.weights)?;
        if self.0.is_measured() {
            self.column(f, LEFT + COLUMN, "bytes per second", |method| &method.bytes_per_second)?;
        }
        writeln!(f, "</svg>")
    }
}

impl Plot<'_> {
    fn column(&self, f: &mut Formatter<'_>, left: f64, measure: &str, of: fn(&MethodView) -> &[u64]) -> fmt::Result {
        let scale = HEIGHT / self.0.methods.iter().flat_map(of).fold(1, |most, load| *load.max(&most)) as f64;
        let nodes = self.0.nodes.len() as f64;
        text(f, (left, TOP - 12.0), "head", measure)?;
        for (row, loads) in self.0.methods.iter().map(of).enumerate() {
            let (bottom, mean) = (TOP + ROW * row as f64 + HEIGHT, loads.iter().sum::<u64>() as f64 / nodes);
            let mut bars = Vec::from_iter(loads.iter().zip(&self.0.nodes));
            bars.sort_by_key(|(load, _)| std::cmp::Reverse(*load));
            for (at, (load, node)) in bars.into_iter().enumerate() {
                let (x, width, height) = (left + WIDTH * at as f64 / nodes, 0.85 * WIDTH / nodes, *load as f64 * scale);
                let (y, class) = (bottom - height, if *load as f64 > HIGHLIGHT_FACTOR * mean { "high" } else { "" });
                write!(f, r#"<rect class="{class}" x="{x:.2}" y="{y:.1}" width="{width:.2}" height="{height:.1}">"#)?;
                writeln!(f, "<title>{}: {load}</title></rect>", escaped(node))?;
            }
            let y = bottom - mean * scale;
            writeln!(f, r#"<path d="M{left} {y:.1}h{WIDTH}"/>"#)?;
            text(f, (left + WIDTH + 6.0, y + 4.0), "", &format!("{:.2} ×", unevenness(loads)))?;
        }
        Ok(())
    }
}

fn text(f: &mut Formatter<'_>, (x, y): (f64, f64), class: &str, words: &str) -> fmt::Result {
    writeln!(f, r#"<text class="{class}" x="{x:.1}" y="{y:.1}">{}</text>"#, escaped(words))
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

pub(super) fn title(comparison: &ComparisonView) -> String {
    format!("{} on {}", show::count(comparison.flows, "flow"), show::count(comparison.nodes.len(), "node"))
}

pub(super) fn ignores(method: &MethodView) -> Vec<String> {
    let all = [
        ("labels of ", method.misplaced, "flow"),
        ("capacity of ", method.overfull, "node"),
        ("", method.unplaced, "unplaced flow"),
    ];
    all.iter().filter(|it| it.1 > 0).map(|(what, count, noun)| format!("{what}{}", show::count(*count, noun))).collect()
}
