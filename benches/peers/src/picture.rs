//! Draws latency, throughput and fairness as bars.

use crate::report::{Kind, PILOTMAN, Row, number};

const WIDTH: u32 = 720;
/// The x coordinate at which the bars start.
const BAR_X: f64 = 330.0;
/// The length of a row's longest bar.
const MAX_BAR_LENGTH: f64 = 330.0;

/// Returns an SVG picture. It has its own background, so it is readable on light and dark pages.
pub(crate) fn draw(rows: &[Row]) -> String {
    let (mut body, mut y) = (Vec::new(), 0);
    for kind in [Kind::Latency, Kind::Throughput, Kind::Fairness] {
        let (heading, unit) = kind.title();
        y += 30;
        body.push(format!(r#"<text x="12" y="{y}"><tspan font-weight="bold">{heading}.</tspan> {unit}</text>"#));
        for row in rows.iter().filter(|row| row.kind == kind) {
            let largest = row.medians().map(|(_, median)| median).fold(0.0, f64::max);
            y += 8;
            body.push(format!(r#"<text x="12" y="{}">{}</text>"#, y + 15, row.name));
            for (library, median) in row.medians() {
                y += 15;
                let (length, fill) =
                    (median / largest * MAX_BAR_LENGTH, if library == PILOTMAN { "#2a7de1" } else { "#b4bcc6" });
                body.extend([
                    format!(r#"<text x="{}" y="{y}" text-anchor="end">{library}</text>"#, BAR_X - 6.0),
                    format!(r#"<rect x="{BAR_X}" y="{}" width="{length:.1}" height="11" fill="{fill}"/>"#, y - 10),
                    format!(r#"<text x="{:.1}" y="{y}">{}</text>"#, BAR_X + length + 6.0, number(median)),
                ]);
            }
        }
    }
    let (height, body) = (y + 16, body.join("\n"));
    format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" font-family="sans-serif" font-size="12" fill="#222">
<rect width="100%" height="100%" rx="6" fill="#fff"/>
{body}
</svg>
"##
    )
}
