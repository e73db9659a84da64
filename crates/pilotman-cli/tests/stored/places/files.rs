//! The backends that keep their data in a directory.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};
use tempfile::TempDir;

use super::{Place, text};

/// Where the table of *os* has the id of the boot in which it was written.
const BOOT_ID_OFFSET: u64 = 8;
const WORD_BYTES: usize = size_of::<u64>();

pub(crate) struct Directory {
    directory: TempDir,
    is_os_table: bool,
}

impl Directory {
    pub(crate) fn of_files() -> Self {
        Self { directory: tempfile::tempdir().unwrap(), is_os_table: false }
    }

    pub(crate) fn of_os_table() -> Self {
        Self { is_os_table: true, ..Self::of_files() }
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }
}

impl Place for Directory {
    fn url(&self) -> String {
        let path = self.path().display();
        // Only the shared table has the same name for every user.
        if self.is_os_table { format!("os://?directory={path}&shared=true") } else { format!("file://{path}") }
    }

    fn dump(&self) -> Vec<Value> {
        let dump_file = |file: PathBuf| {
            let bytes = fs::read(&file).unwrap();
            let mode = file.metadata().unwrap().permissions().mode() & 0o7777;
            let path = file.strip_prefix(self.path()).unwrap();
            let content =
                if bytes.contains(&0) { nonzero_words(&bytes) } else { str::from_utf8(&bytes).unwrap().into() };
            json!({ "path": path, "mode": format!("{mode:o}"), "size": bytes.len(), "content": content })
        };
        files_below(self.path()).into_iter().map(dump_file).collect()
    }

    fn restore(&mut self, entries: &[Value]) {
        self.directory = tempfile::tempdir().unwrap();
        for entry in entries {
            let path = self.path().join(text(&entry["path"]));
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let file = File::create(path).unwrap();
            let mode = u32::from_str_radix(text(&entry["mode"]), 8).unwrap();
            file.set_permissions(Permissions::from_mode(mode)).unwrap();
            file.set_len(entry["size"].as_u64().unwrap()).unwrap();
            write_content(&file, &entry["content"]);
            if self.is_os_table {
                // Within its own boot, a table is tied to one PID namespace.
                file.write_all_at(&1_u64.to_le_bytes(), BOOT_ID_OFFSET).unwrap();
            }
        }
    }

    fn counter(&self, token: u64) -> Option<String> {
        Some(if self.is_os_table { token.to_string() } else { format!("{token:020}") })
    }
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::from_iter(fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()));
    paths.sort();
    paths.into_iter().flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// Returns the words of a binary file by their offsets. Such a file is large and nearly empty.
fn nonzero_words(bytes: &[u8]) -> Value {
    let mut words = Map::new();
    for (index, word) in bytes.chunks(WORD_BYTES).enumerate() {
        let word = u64::from_le_bytes(word.try_into().unwrap());
        if word != 0 {
            words.insert((index * WORD_BYTES).to_string(), word.into());
        }
    }
    words.into()
}

fn write_content(file: &File, content: &Value) {
    match content.as_object() {
        None => file.write_all_at(text(content).as_bytes(), 0).unwrap(),
        Some(words) => {
            for (offset, word) in words {
                file.write_all_at(&word.as_u64().unwrap().to_le_bytes(), offset.parse().unwrap()).unwrap();
            }
        }
    }
}
