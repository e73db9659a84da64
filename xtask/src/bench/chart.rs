//! Draws the main rows as bars: to the right of an axis where pilotman is better, and to the left where it is worse.
//!
//! The picture has its own background, because a page's theme can't be seen from inside an image.

use super::main_rows::{MainRow, Verdict};

const WIDTH: usize = 880;
const HEADER_HEIGHT: usize = 56;
const ROW_HEIGHT: usize = 44;
const FOOTER_HEIGHT: usize = 40;
const AXIS: f64 = 635.0;
/// The room for bars on the two sides of the axis.
const ROOM_LEFT: f64 = 130.0;
const ROOM_RIGHT: f64 = 225.0;
/// A bar that is this long contains its caption. A shorter one has it at its end.
const CAPTION_WIDTH: f64 = 100.0;
// Blue and orange stay apart for colour-blind readers.
const BLUE: &str = "#0969da";
const ORANGE: &str = "#bc4c00";
const GREY: &str = "#59636e";

/// Returns the signed length of a bar. It is logarithmic, so that twice as good and twice as bad are equally long.
fn length(row: &MainRow) -> f64 {
    match row.verdict {
        Verdict::Better(factor) => factor.ln(),
        Verdict::Worse(factor) => -factor.ln(),
        Verdict::Equal | Verdict::Noisy => 0.0,
    }
}

pub(super) fn draw(mut rows: Vec<MainRow>) -> String {
    rows.sort_by(|a, b| length(b).total_cmp(&length(a)));
    let fit = |length: f64| if length < 0.0 { ROOM_LEFT / -length } else { ROOM_RIGHT / length };
    let scale = rows.iter().map(|row| fit(length(row))).fold(ROOM_RIGHT, f64::min);
    let bottom = HEADER_HEIGHT + rows.len() * ROW_HEIGHT;
    let (height, left, right) = (bottom + FOOTER_HEIGHT, AXIS - 10.0, AXIS + 10.0);
    let mut svg = format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" font-family="Helvetica, Arial, sans-serif" font-size="14" fill="#1f2328">
<!-- Generated from benches/figures.json by `cargo xtask docs`. -->
<title>pilotman beside other tools</title>
<rect width="{WIDTH}" height="{height}" rx="8" fill="#ffffff"/>
<text x="20" y="36" font-size="17" font-weight="bold">pilotman beside other tools</text>
<text x="{left}" y="36" text-anchor="end" font-weight="bold" fill="{ORANGE}">pilotman loses</text>
<text x="{right}" y="36" font-weight="bold" fill="{BLUE}">pilotman wins</text>
"##
    );
    for (index, row) in rows.iter().enumerate() {
        let (top, length) = (HEADER_HEIGHT + index * ROW_HEIGHT, length(row) * scale);
        let MainRow { label, ours, theirs, verdict, .. } = row;
        let (color, direction, anchor) = match verdict {
            Verdict::Better(_) => (BLUE, 1.0, "start"),
            Verdict::Worse(_) => (ORANGE, -1.0, "end"),
            Verdict::Equal | Verdict::Noisy => (GREY, 1.0, "start"),
        };
        let (start, caption_color) = if length.abs() < CAPTION_WIDTH { (length, color) } else { (0.0, "#ffffff") };
        let x = AXIS + start + direction * 8.0;
        let stripe = if index % 2 == 0 { "#f3f5f7" } else { "#ffffff" };
        svg += &format!(
            r#"<g transform="translate(0 {top})">
<rect width="{WIDTH}" height="{ROW_HEIGHT}" fill="{stripe}"/>
<text x="20" y="19">{label}</text>
<text x="20" y="36" font-size="12" fill="{GREY}">pilotman: {ours}, {theirs}</text>
<rect x="{:.0}" y="11" width="{:.0}" height="22" fill="{color}"/>
<text x="{x:.0}" y="27" text-anchor="{anchor}" fill="{caption_color}">{verdict}</text>
</g>
"#,
            AXIS + length.min(0.0).round(),
            length.abs().round(),
        );
    }
    svg + &format!(
        r#"<path d="M{AXIS} 20V{bottom}" stroke="{GREY}"/>
<text x="20" y="{}" font-size="12" fill="{GREY}">The bars have a logarithmic scale.</text>
</svg>
"#,
        bottom + 25
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wins_go_right_and_losses_go_left_and_noise_has_no_bar() {
        let row = |verdict| MainRow { label: "", is_headline: false, ours: "".into(), theirs: "".into(), verdict };
        let svg = draw(vec![row(Verdict::Worse(100.0)), row(Verdict::Noisy), row(Verdict::Better(10.0))]);
        let bars: Vec<_> =
            svg.lines().filter_map(|line| line.strip_prefix("<rect x=")?.split(" height").next()).collect();
        let expected = [r#""635" y="11" width="65""#, r#""635" y="11" width="0""#, r#""505" y="11" width="130""#];
        assert_eq!(bars, expected);
    }
}
