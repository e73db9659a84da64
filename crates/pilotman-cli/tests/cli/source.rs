//! Checks the command's source: it asks a backend what it can do instead of knowing it by name, and keeps its layers.

use std::fs;
use std::path::{Path, PathBuf};

/// The help texts, and the choice of the default backend.
const EXEMPT: [&str; 3] = ["args", "commands/man", "backend/default"];

fn rust_files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let all = paths.flat_map(|path| if path.is_dir() { rust_files(&path) } else { vec![path] });
    all.filter(|path| path.extension().is_some_and(|extension| extension == "rs")).collect()
}

#[test]
fn command_names_no_backend() {
    let backends = pilotman::backends();
    let names = backends.iter().flat_map(|backend| backend.schemes.iter().chain([&backend.kind]));
    let patterns: Vec<_> =
        names.flat_map(|name| [format!("\"{name}\""), format!("\"{name}:"), format!("{name}://")]).collect();
    let (source, mut found) = (Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), Vec::new());
    for path in rust_files(&source) {
        let module = path.strip_prefix(&source).unwrap().with_extension("");
        if module.ends_with("tests") || EXEMPT.iter().any(|exempt| module.starts_with(exempt)) {
            continue;
        }
        let text = fs::read_to_string(&path).unwrap();
        let code = text.lines().take_while(|line| *line != "mod tests {");
        let code = code.filter(|line| !line.trim_start().starts_with("//") && !line.contains("feature = "));
        // `ends_with("file")` is about the name of an option.
        let code = code.filter(|line| !line.contains("ends_with("));
        let names_backend = |line: &&str| patterns.iter().any(|pattern| line.contains(pattern));
        found.extend(code.filter(names_backend).map(|line| format!("{}: {}", path.display(), line.trim())));
    }
    assert!(found.is_empty(), "use Capabilities, Holder or Describe::identity instead: {found:#?}");
}

#[test]
fn modules_use_only_those_below_them() {
    const LAYERS: [&str; 10] =
        ["main", "commands", "supervision", "backend", "output", "args", "platform", "panics", "exit", "text"];
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for path in rust_files(&source) {
        let module = path.strip_prefix(&source).unwrap().with_extension("");
        let level = LAYERS.iter().position(|layer| module.starts_with(layer)).expect("each module is in a layer");
        let text = fs::read_to_string(&path).unwrap();
        for above in &LAYERS[..level] {
            assert!(!text.contains(&format!("crate::{above}")), "{} uses {above}", path.display());
        }
    }
}
