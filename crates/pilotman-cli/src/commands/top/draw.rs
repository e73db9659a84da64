//! Draws the live view of `pilotman top` and handles key presses.

use std::time::Duration;

use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use pilotman::backend::Holder;
use pilotman::show_duration;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Text};
use ratatui::widgets::{Cell, Paragraph, Row, Table, TableState, Wrap};

use super::history::{Lock, LockHistory, Order};
use super::shorten::{cut_end, cut_names};
use crate::args::Top;
use crate::output::events::age;
use crate::output::holder::owner;
use crate::output::table::Names;
use crate::text::{escape, format_compact, format_duration, printable};

/// The maximum number of holders listed per lock.
const MAX_HOLDERS: usize = 4;

/// The minimum terminal width at which all columns are shown, even those with nothing of interest.
const ALL_COLUMNS_WIDTH: u16 = 120;

/// The titles and widths of the columns after the name and the holder.
const COLUMNS: [(&str, u16); 6] = [("AS", 6), ("SINCE", 5), ("LEFT", 5), ("WAIT", 4), ("HAND/S", 6), ("LOST", 4)];

/// The effect of a key on the program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    None,
    Quit,
}

/// A failure or delay of the backend.
#[derive(Debug)]
pub(super) struct Outage {
    /// How long ago the last answer came, if there was one.
    pub(super) silent_for: Option<Duration>,
    pub(super) message: Option<String>,
}

/// The user's view settings.
#[derive(Debug)]
pub(super) struct View {
    pub(super) is_paused: bool,
    server: String,
    interval: Duration,
    has_color: bool,
    pub(super) shows_free: bool,
    order: Order,
    is_reversed: bool,
    filter: String,
    is_editing_filter: bool,
    /// The physical name of the lock whose details are shown.
    selected: Option<String>,
    table_state: TableState,
}

impl View {
    pub(super) fn new(args: &Top, server: &str) -> Self {
        let no_color = args.no_color || std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        Self {
            is_paused: false,
            server: printable(server),
            interval: args.interval,
            has_color: !no_color,
            shows_free: args.all || !args.names.is_empty(),
            order: Order::Waiting,
            is_reversed: false,
            filter: String::new(),
            is_editing_filter: false,
            selected: None,
            table_state: TableState::default(),
        }
    }

    pub(super) fn press(&mut self, key: KeyEvent, history: &LockHistory) -> Action {
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return if key.code == KeyCode::Char('c') { Action::Quit } else { Action::None };
        }
        if self.is_editing_filter {
            match key.code {
                KeyCode::Char(c) => self.filter.push(c),
                KeyCode::Backspace => drop(self.filter.pop()),
                KeyCode::Enter => self.is_editing_filter = false,
                KeyCode::Esc => {
                    self.is_editing_filter = false;
                    self.filter = String::new();
                }
                _ => {}
            }
            return Action::None;
        }
        match key.code {
            KeyCode::Char('q') => return Action::Quit,
            KeyCode::Char(' ' | 'p') => self.is_paused = !self.is_paused,
            KeyCode::Char('s') => self.order = next_order(self.order),
            KeyCode::Char('r') => self.is_reversed = !self.is_reversed,
            KeyCode::Char('a') => self.shows_free = !self.shows_free,
            KeyCode::Char('/') => self.is_editing_filter = true,
            KeyCode::Down | KeyCode::Char('j') => self.select(history, 1),
            KeyCode::Up | KeyCode::Char('k') => self.select(history, -1),
            KeyCode::PageDown => self.select(history, 10),
            KeyCode::PageUp => self.select(history, -10),
            KeyCode::Home => self.select(history, isize::MIN),
            KeyCode::End => self.select(history, isize::MAX),
            KeyCode::Esc if self.selected.is_some() => self.selected = None,
            KeyCode::Esc => self.filter.clear(),
            _ => {}
        }
        Action::None
    }

    /// Returns the visible locks in display order.
    fn rows<'a>(&self, history: &'a LockHistory) -> Vec<&'a Lock> {
        let filter = self.filter.to_lowercase();
        let matches_filter = |text: &str| text.to_lowercase().contains(&filter);
        let mut rows = history.rows(self.order, self.shows_free);
        rows.retain(|lock| {
            let holders = &lock.inspection.holders;
            matches_filter(Names::Logical.of(&lock.inspection))
                || holders.iter().any(|holder| matches_filter(&owner(holder)))
        });
        if self.is_reversed {
            rows.reverse();
        }
        rows
    }

    fn select(&mut self, history: &LockHistory, step: isize) {
        let rows = self.rows(history);
        let next = match self.selected_index(&rows) {
            Some(index) => index.saturating_add_signed(step),
            None if step == isize::MAX => usize::MAX,
            None => 0,
        };
        let last = rows.len().saturating_sub(1);
        self.selected = rows.get(next.min(last)).map(|lock| lock.inspection.physical.clone());
    }

    fn selected_index(&self, rows: &[&Lock]) -> Option<usize> {
        let selected = self.selected.as_ref()?;
        rows.iter().position(|lock| lock.inspection.physical == *selected)
    }

    pub(super) fn draw(&mut self, frame: &mut Frame<'_>, history: &LockHistory, outage: Option<Outage>) {
        let rows = self.rows(history);
        let selected = self.selected_index(&rows);
        let details = selected.map(|index| details(rows[index])).unwrap_or_default();
        let headline = self.headline(history, &rows, outage.as_ref());
        let line_count = |line: &Line<'_>| wrapped_line_count(&line.to_string(), frame.area().width);
        let height =
            |lines: usize| Constraint::Length(u16::try_from(lines).unwrap_or(u16::MAX).min(frame.area().height / 2));
        let [top, table_area, details_area, bottom] = Layout::vertical([
            height(line_count(&headline)),
            Constraint::Fill(1),
            height(details.iter().map(line_count).sum()),
            Constraint::Length(1),
        ])
        .areas(frame.area());

        let wrapped = |lines: Vec<Line<'static>>| Paragraph::new(lines).wrap(Wrap { trim: false });
        frame.render_widget(wrapped(vec![headline]), top);
        frame.render_widget(wrapped(details), details_area);
        frame.render_widget(self.help(), bottom);
        if rows.is_empty() {
            let text = match history.last_answer() {
                None => "",
                Some(_) if !self.filter.is_empty() => "No lock matches the filter.",
                Some(_) if self.shows_free => "There are no locks.",
                Some(_) => "Nobody holds a lock.",
            };
            return frame.render_widget(Paragraph::new(text), table_area);
        }
        let table = self.table(&rows, history, table_area, outage.is_some());
        self.table_state.select(selected);
        frame.render_stateful_widget(table, table_area, &mut self.table_state);
    }

    /// Returns a style in `color`, or a bold style if colours are disabled.
    fn color(&self, color: Color) -> Style {
        if self.has_color { Style::new().fg(color) } else { Style::new().add_modifier(Modifier::BOLD) }
    }

    fn headline(&self, history: &LockHistory, rows: &[&Lock], outage: Option<&Outage>) -> Line<'static> {
        if let Some(Outage { silent_for, message }) = outage {
            let since = silent_for.map_or_else(|| "yet".to_owned(), |time| format!("for {}", format_duration(time)));
            let why = message.as_ref().map(|message| format!(": {}", printable(message))).unwrap_or_default();
            let style = self.color(Color::Red).add_modifier(Modifier::BOLD | Modifier::REVERSED);
            return Line::styled(format!("{} has not answered {since}{why}", self.server), style);
        }
        if history.last_answer().is_none() {
            return Line::from(format!("{}: connecting", self.server));
        }
        let held = rows.iter().filter(|lock| lock.is_held()).count();
        // Some backends don't report waiters.
        let waiting = rows.iter().filter_map(|lock| lock.inspection.waiters).reduce(|all, more| all + more);
        let waiting = waiting.map(|waiting| format!(" {waiting} waiting,")).unwrap_or_default();
        let state =
            if self.is_paused { "paused".to_owned() } else { format!("every {}", show_duration(self.interval)) };
        Line::from(format!("{held} held,{waiting} {state}, {}", self.server))
    }

    fn help(&self) -> Line<'static> {
        if self.is_editing_filter {
            return Line::from(format!("filter: {}_   enter: keep, esc: clear", printable(&self.filter)));
        }
        let order = match self.order {
            Order::Waiting => "waiting",
            Order::Oldest => "oldest",
            Order::HandOffs => "hand-offs",
            Order::Name => "name",
        };
        let filter = if self.filter.is_empty() { String::new() } else { format!("={}", printable(&self.filter)) };
        let text = format!("q:quit space:pause s:sort={order} r:reverse /:filter{filter} a:free up/down:details");
        Line::styled(text, Style::new().add_modifier(Modifier::DIM))
    }

    fn table(&self, rows: &[&Lock], history: &LockHistory, area: Rect, is_stale: bool) -> Table<'static> {
        let snapshot_age = history.last_answer().map(|last_answer| last_answer.elapsed()).unwrap_or_default();
        let cells: Vec<[Vec<String>; COLUMNS.len()]> =
            rows.iter().map(|lock| column_cells(lock, history, snapshot_age)).collect();
        let has_content = |column: usize| {
            area.width >= ALL_COLUMNS_WIDTH
                || cells.iter().any(|row| row[column].iter().any(|text| !is_uninformative(text)))
        };
        let columns: Vec<usize> = (0..COLUMNS.len()).filter(|column| has_content(*column)).collect();

        let names: Vec<String> = rows.iter().map(|lock| Names::Logical.show(&lock.inspection)).collect();
        let holders: Vec<Vec<String>> = rows.iter().map(|lock| [holders(lock), lock.record_lines()].concat()).collect();
        // Names and holders share the room that the other columns and the gaps leave.
        let room = area.width.saturating_sub(columns.iter().map(|column| COLUMNS[*column].1 + 1).sum::<u16>() + 1);
        let widest_holder = holders.iter().map(|lines| max_width(lines)).max().unwrap_or(0).max(7);
        let name_width = max_width(&names).min((room / 5 * 2).max(room.saturating_sub(widest_holder))).max(4);
        let holder_width = widest_holder.min(room.saturating_sub(name_width));
        let names = cut_names(&names, name_width.into());
        let cut = |lines: &Vec<String>| Vec::from_iter(lines.iter().map(|line| cut_end(line, holder_width.into())));
        let holders = holders.iter().map(cut);
        let widths = [name_width, holder_width].map(Constraint::Length);
        let widths = widths.into_iter().chain(columns.iter().map(|column| Constraint::Length(COLUMNS[*column].1)));

        let align = |column: usize, text: Text<'static>| if column == 0 { text } else { text.right_aligned() };
        let body = rows.iter().zip(names).zip(holders).zip(&cells).map(|(((lock, name), holders), cells)| {
            let height = holders.len();
            let mut row = vec![Cell::from(name), Cell::from(Text::from_iter(holders))];
            for column in &columns {
                let cell = Cell::from(align(*column, Text::from_iter(cells[*column].iter().cloned())));
                let is_highlighted = match COLUMNS[*column].0 {
                    "LEFT" => lock.inspection.holders.iter().enumerate().any(|(index, holder)| {
                        holder.remaining.is_some_and(|left| lock.is_at_risk(index, left.saturating_sub(snapshot_age)))
                    }),
                    "LOST" => lock.losses > 0,
                    _ => false,
                };
                row.push(if is_highlighted { cell.style(self.color(Color::Red)) } else { cell });
            }
            let style = match lock.inspection.waiters {
                _ if is_stale || !lock.is_held() => Style::new().add_modifier(Modifier::DIM),
                Some(1..) => self.color(Color::Yellow),
                _ => Style::new(),
            };
            Row::new(row).height(u16::try_from(height).unwrap_or(u16::MAX)).style(style)
        });
        let mut header = vec![Cell::from("NAME"), Cell::from("HELD BY")];
        header.extend(columns.iter().map(|column| Cell::from(align(*column, COLUMNS[*column].0.into()))));
        Table::new(body, widths)
            .header(Row::new(header).style(Style::new().add_modifier(Modifier::BOLD)))
            .row_highlight_style(Style::new().add_modifier(Modifier::REVERSED))
    }
}

fn next_order(order: Order) -> Order {
    match order {
        Order::Waiting => Order::Oldest,
        Order::Oldest => Order::HandOffs,
        Order::HandOffs => Order::Name,
        Order::Name => Order::Waiting,
    }
}

/// Returns the number of lines after wrapping at spaces.
fn wrapped_line_count(text: &str, width: u16) -> usize {
    let mut lines = 1;
    let mut used = 0;
    for word_width in text.split(' ').map(|word| Line::from(word).width()) {
        if used > 0 && used + word_width > usize::from(width) {
            lines += 1;
            used = 0;
        }
        used += word_width + 1;
    }
    lines
}

fn max_width(texts: &[String]) -> u16 {
    let max_width = texts.iter().map(|text| Line::from(text.as_str()).width()).max().unwrap_or(0);
    u16::try_from(max_width).unwrap_or(u16::MAX)
}

/// Returns whether a cell shows nothing of interest. A narrow terminal hides columns that have only such cells.
fn is_uninformative(text: &str) -> bool {
    matches!(text, "-" | "0" | "mutex")
}

/// Returns a line for each holder, up to [`MAX_HOLDERS`].
fn holders(lock: &Lock) -> Vec<String> {
    let holders = &lock.inspection.holders;
    let mut lines: Vec<String> =
        holders.iter().take(MAX_HOLDERS).map(|holder| printable(without_id(&owner(holder)))).collect();
    if let Some(more) = holders.len().checked_sub(MAX_HOLDERS).filter(|more| *more > 0) {
        lines.push(format!("and {more} more"));
    }
    if lines.is_empty() {
        lines.push("nobody".into());
    }
    lines
}

/// Removes the owner id that some backends append. Only the details pane has room for the id.
fn without_id(owner: &str) -> &str {
    let id = owner.strip_suffix(')').and_then(|rest| rest.rsplit_once(" ("));
    id.filter(|(_, id)| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
        .map_or(owner, |(rest, _)| rest)
}

/// Returns a cell for each of the [`COLUMNS`]. A cell has either a line for each holder, or one line for the lock.
fn column_cells(lock: &Lock, history: &LockHistory, snapshot_age: Duration) -> [Vec<String>; COLUMNS.len()] {
    let inspection = &lock.inspection;
    let per_holder = |text: &dyn Fn(&Holder) -> Option<String>| {
        let holders = inspection.holders.iter().take(MAX_HOLDERS);
        holders.map(|holder| text(holder).unwrap_or_else(|| "-".into())).collect()
    };
    let or_dash = |text: Option<String>| vec![text.unwrap_or_else(|| "-".into())];
    [
        per_holder(&|holder| holder.primitive.map(str::to_owned)),
        per_holder(&|holder| age(holder).map(format_compact)),
        per_holder(&|holder| holder.remaining.map(|left| format_compact(left.saturating_sub(snapshot_age)))),
        or_dash(inspection.waiters.map(|waiters| waiters.to_string())),
        or_dash(
            history
                .hand_offs_per_second(lock)
                .map(|number| if number == 0.0 { "0".to_owned() } else { format!("{number:.2}") }),
        ),
        vec![lock.losses.to_string()],
    ]
}

/// Returns the details of a lock that don't fit in the table.
fn details(lock: &Lock) -> Vec<Line<'static>> {
    let inspection = &lock.inspection;
    let token = inspection.token.map(|token| format!(", last token {token}")).unwrap_or_default();
    let mut lines = Vec::from_iter(inspection.name.as_deref().map(escape).map(Line::from));
    lines.push(Line::from(format!("physical name: {}{token}", escape(&inspection.physical))));
    lines.extend(inspection.holders.iter().map(|holder| {
        let token = holder.token.map(|token| format!(", token {token}")).unwrap_or_default();
        let since = age(holder).map(|age| format!(", held for {}", format_duration(age))).unwrap_or_default();
        Line::from(format!("  {}{since}{token}", printable(&owner(holder))))
    }));
    lines.extend(lock.record_lines().iter().map(|line| Line::from(format!("  {line}"))));
    lines
}
