//! Keeps leftovers until they can be sorted. There may be millions, so they share one allocation.

use std::time::Duration;

use pilotman::backend::Leftover;

#[derive(Default)]
pub(super) struct Leftovers {
    /// Each physical name, followed by the lock's name unless it already ends with that.
    text: String,
    entries: Vec<PackedLeftover>,
}

struct PackedLeftover {
    start: usize,
    physical_length: u32,
    /// The range of the lock's name, counted from `start`.
    name: Option<(u32, u32)>,
    age_micros: u64,
}

impl PackedLeftover {
    fn names<'a>(&self, text: &'a str) -> (Option<&'a str>, &'a str) {
        let part = |(from, to): (u32, u32)| &text[self.start + from as usize..self.start + to as usize];
        (self.name.map(part), part((0, self.physical_length)))
    }
}

impl Leftovers {
    pub(super) fn push(&mut self, Leftover { name, physical, age, .. }: &Leftover) {
        let start = self.text.len();
        self.text += physical;
        self.text.extend(name.as_deref().filter(|name| !physical.ends_with(name)));
        let end = self.text.len() - start;
        let name = name.as_ref().map(|name| ((end - name.len()) as u32, end as u32));
        let age_micros = age.as_micros().try_into().unwrap_or(u64::MAX);
        self.entries.push(PackedLeftover { start, physical_length: physical.len() as u32, name, age_micros });
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the leftovers by the name of their lock, and then by their physical name.
    pub(super) fn sorted(self) -> impl ExactSizeIterator<Item = Leftover> {
        let Self { text, mut entries } = self;
        entries.sort_unstable_by_key(|entry| entry.names(&text));
        entries.into_iter().map(move |entry| {
            let (name, physical) = entry.names(&text);
            Leftover::new(name.map(str::to_owned), physical.to_owned(), Duration::from_micros(entry.age_micros))
        })
    }
}
