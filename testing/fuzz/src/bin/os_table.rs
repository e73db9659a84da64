//! The shared table of the os backend, with damaged words: no panic, no hang, and no second holder of a new hold.

#![no_main]

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use pilotman::Primitive;
use pilotman::os::{OsBackend, OsOptions};
use pilotman_core::blocking::{Guard, Locks};

const LOCKS: [(&str, Primitive); 4] = [
    ("a", Primitive::Mutex),
    ("b", Primitive::Read),
    ("c", Primitive::Write),
    ("d", Primitive::Permit(std::num::NonZeroU32::MIN)),
];
/// The unit in which the parts of the table that are in use are found and copied.
const BLOCK: usize = 64;

/// A table in which this process holds [`LOCKS`]. In a copy of it, the holder looks like another live process.
struct Template {
    file: PathBuf,
    /// The offsets and contents of the blocks that aren't empty.
    blocks: Vec<(u64, Vec<u8>)>,
    _guards: [Guard; 4],
}

static TEMPLATE: LazyLock<Template> = LazyLock::new(|| {
    let [template, copy] = ["template", "copy"].map(|name| pilotman_fuzz::directory().join(name));
    [&template, &copy].into_iter().try_for_each(fs::create_dir).unwrap();
    let _guards = LOCKS.map(|(name, primitive)| open(&template).lock(name, primitive).acquire().unwrap());
    let file = fs::read_dir(&template).unwrap().next().unwrap().unwrap().path();
    let bytes = fs::read(&file).unwrap();
    let blocks = (0..).step_by(BLOCK).zip(bytes.chunks(BLOCK)).filter(|(_, block)| block.iter().any(|byte| *byte != 0));
    Template { file, blocks: blocks.map(|(offset, block)| (offset, block.to_vec())).collect(), _guards }
});

fn open(directory: &Path) -> Locks {
    pilotman_core::Locks::new(OsBackend::new(OsOptions::new().directory(directory)).unwrap()).into()
}

// Each six bytes replace a word: they choose a block, a word in it or in the next three, and the value.
fuzz_target!(|input: &[u8]| {
    let (Template { file, blocks, .. }, directory) = (&*TEMPLATE, pilotman_fuzz::directory().join("copy"));
    let (path, metadata) = (directory.join(file.file_name().unwrap()), file.metadata().unwrap());
    let table = File::create_new(&path).unwrap();
    table.set_permissions(metadata.permissions()).and_then(|()| table.set_len(metadata.len())).unwrap();
    blocks.iter().try_for_each(|(offset, block)| table.write_all_at(block, *offset)).unwrap();
    for change in input.as_chunks::<6>().0 {
        let offset = blocks[usize::from(change[0]) % blocks.len()].0 + u64::from(change[1] % 64) * 4;
        table.write_all_at(&change[2..], offset.min(metadata.len() - 4)).unwrap();
    }

    let (locks, other) = (open(&directory), open(&directory));
    let _ = locks.list();
    for (name, primitive) in LOCKS.into_iter().chain([("new", Primitive::Mutex)]) {
        let _ = locks.force_release(name, primitive);
        if let Ok(Some(guard)) = locks.lock(name, primitive).try_acquire() {
            let second = other.lock(name, primitive).try_acquire();
            assert!(primitive == Primitive::Read || !matches!(second, Ok(Some(_))), "{name} has two holders");
            let _ = guard.release();
        }
    }
    locks.close();
    other.close();
    fs::remove_file(path).unwrap();
});
