//! Generates a test from each Rust code block in `docs` and in the README.
//!
//! A block with `fn main` is a complete program. Any other block is wrapped in an async function, with an in-memory
//! `locks` and the imports from `tests/guide/main.rs` in scope. A block marked `no_run` is only compiled. A block
//! marked `postgres` or `redis` also gets the `url` of such a server. One marked `paused` runs with tokio's time
//! paused. A block marked `ignore` is skipped. One marked `macro=NAME` becomes the macro `NAME!`, which gives its
//! items to a test in `tests/guide`.

#[path = "tests/guide/blocks.rs"]
mod blocks;

use std::fmt::Write as _;
use std::path::Path;
use std::{env, fs, io};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=../docs");
    println!("cargo::rerun-if-changed=../README.md");
    println!("cargo::rerun-if-changed=tests/guide/blocks.rs");
    let mut pages: Vec<_> =
        fs::read_dir("../docs")?.map(|entry| entry.map(|entry| entry.path())).collect::<Result<_, _>>()?;
    pages.retain(|page| page.extension().is_some_and(|extension| extension == "md"));
    pages.push("../README.md".into());
    pages.sort();
    let mut tests = String::new();
    for page in pages {
        let name = page.file_stem().unwrap_or_default().to_string_lossy().replace('-', "_").to_lowercase();
        for block in
            blocks::blocks(&fs::read_to_string(&page)?).iter().filter(|block| block.is("rust") && !block.is("ignore"))
        {
            if let Some(items) = block.info.split(',').find_map(|word| word.strip_prefix("macro=")) {
                let _ =
                    writeln!(tests, "#[deny(unused_macros)]\nmacro_rules! {items} {{ () => {{\n{}}} }}", block.code);
                continue;
            }
            let _ = writeln!(
                tests,
                "// {}:{}\nmod {name}_line_{} {{\n{}}}\n",
                page.display(),
                block.line,
                block.line,
                test_source(block)
            );
        }
    }
    fs::write(Path::new(&env::var_os("OUT_DIR").unwrap_or_default()).join("guide.rs"), tests)
}

fn test_source(block: &blocks::Block) -> String {
    // Like rustdoc, compile the hidden lines that start with `#`.
    let unhide = |line: &str| line.strip_prefix("# ").unwrap_or(if line == "#" { "" } else { line }).to_owned() + "\n";
    let code: String = block.code.lines().map(unhide).collect();
    let should_run = !block.is("no_run");
    if code.contains("fn main()") {
        let test = if should_run { "#[test]\nfn runs() -> impl std::process::Termination {\nmain()\n}\n" } else { "" };
        return format!("{code}{test}");
    }
    let test = if block.is("paused") { "#[tokio::test(start_paused = true)]\n" } else { "#[tokio::test]\n" };
    let test = if should_run { test } else { "" };
    let server = ["postgres", "redis"].into_iter().find(|server| block.is(server));
    let url =
        server.map(|server| format!("let url = super::{}.as_str();\n", server.to_uppercase())).unwrap_or_default();
    format!(
        "use super::prelude::*;\n{test}async fn runs() -> Result<(), examples::Error> {{\n\
         let locks = Locks::memory();\n{url}{code}Ok(())\n}}\n"
    )
}
