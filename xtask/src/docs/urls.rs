//! Generates the tables of URLs and their options from `pilotman backends --json`.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use serde::Deserialize;

#[derive(Deserialize)]
struct Backend {
    kind: String,
    urls: Urls,
}

#[derive(Deserialize)]
struct Urls {
    forms: Vec<Form>,
    options: Vec<UrlOption>,
    lock_options: Vec<UrlOption>,
}

#[derive(Deserialize)]
struct Form {
    form: String,
    description: String,
}

#[derive(Deserialize, PartialEq)]
struct UrlOption {
    names: Vec<String>,
    default: String,
    description: String,
}

/// Returns the URLs of all backends, and the options that they share.
pub(super) fn for_all_backends(json: &str) -> Result<String> {
    let backends = parse(json)?;
    let shared = &backends.first().context("`pilotman backends --json` lists no backend")?.urls.lock_options;
    // The table has the URLs of its database.
    let forms =
        form_table(backends.iter().filter(|backend| backend.kind != "table").flat_map(|backend| &backend.urls.forms));
    Ok(format!("{forms}\n{}", option_table(shared)))
}

/// Returns the tables for the page of one backend.
pub(super) fn for_backend(json: &str, kind: &str) -> Result<String> {
    let urls_of = |kind: &str| {
        let backend = parse(json)?.into_iter().find(|backend| backend.kind == kind);
        backend.map(|backend| backend.urls).with_context(|| format!("unknown backend {kind}"))
    };
    let mut urls = urls_of(kind)?;
    if kind == "redlock" {
        // The page of Redis has the options of a node.
        let of_node = urls_of("redis")?.options;
        urls.options.retain(|option| !of_node.contains(option));
    }
    let shared: Vec<String> = urls.lock_options.iter().filter_map(|option| option.names.first()).cloned().collect();
    Ok(format!(
        "{}\nThe `pilotman` crate documents the options that all backends share: `{}`.\n",
        tables(&urls),
        shared.join("`, `")
    ))
}

fn parse(json: &str) -> Result<Vec<Backend>> {
    serde_json::from_str(json).context("`pilotman backends --json` has missing or malformed URL descriptions")
}

fn tables(urls: &Urls) -> String {
    let text = form_table(urls.forms.iter());
    if urls.options.is_empty() { text } else { format!("{text}\n{}", option_table(&urls.options)) }
}

fn form_table<'a>(forms: impl Iterator<Item = &'a Form>) -> String {
    let rows: Vec<String> = forms.map(|form| format!("| `{}` | {} |\n", form.form, form.description)).collect();
    format!("| URL | meaning |\n|---|---|\n{}", rows.concat())
}

fn option_table(options: &[UrlOption]) -> String {
    let mut text = "| option | default | meaning |\n|---|---|---|\n".to_owned();
    // The first declaration of a name wins: Redlock's own options override the Redis options of its nodes.
    let mut listed = BTreeSet::new();
    for UrlOption { names, default, description } in options.iter().filter(|option| listed.insert(&option.names)) {
        text.push_str(&format!("| `{}` | {default} | {description} |\n", names.join("`, `")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const JSON: &str = r#"[{"kind": "x", "urls": {
        "forms": [{"form": "x://HOST", "description": "A server."}],
        "options": [{"names": ["a", "b"], "default": "1", "description": "First."},
                    {"names": ["a", "b"], "default": "", "description": "Second."}],
        "lock_options": [{"names": ["lease"], "default": "", "description": "Shared."}]}}]"#;

    #[test]
    fn each_form_and_option_has_one_row() {
        let (all, own) = (for_all_backends(JSON).unwrap(), for_backend(JSON, "x").unwrap());
        assert!(own.contains("| `a`, `b` | 1 | First. |\n") && !own.contains("Second"), "{own}");
        assert!(!all.contains("First"), "{all}");
        for text in [all, own] {
            assert!(text.contains("| `x://HOST` | A server. |\n\n| option |"), "{text}");
            assert_eq!(text.matches("`lease`").count(), 1, "{text}");
        }
    }

    #[test]
    fn quorum_omits_the_options_of_its_nodes() {
        let backend = |kind: &str| JSON.trim_matches(['[', ']']).replace(r#""x""#, &format!("{kind:?}"));
        let json = format!("[{}, {}]", backend("redis"), backend("redlock").replace("Second", "Own"));
        let page = for_backend(&json, "redlock").unwrap();
        assert!(page.contains("Own.") && !page.contains("First."), "{page}");
    }

    #[test]
    fn unknown_or_missing_backend_is_an_error() {
        assert!(for_backend(JSON, "y").is_err());
        assert!(for_all_backends(r#"[{"kind": "x", "urls": null}]"#).is_err());
    }
}
