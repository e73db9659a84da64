//! Finds the schema that a URL selects with `options=-c search_path=…`.

/// The server cuts longer names.
const MAX_NAME_BYTES: usize = 63;

/// Returns the first schema of the `search_path` in these server options. Tables are created there, so it tells tenants
/// apart, and `app` equals `app,public`. Returns `None` if the options set no path, or the schema depends on the role.
pub(super) fn first_schema(options: &str) -> Option<String> {
    let path = split_options(options).iter().rev().find_map(|option| search_path(option).map(str::to_owned))?;
    let mut schemas = split_path(&path).into_iter();
    let mut schema = schemas.find(|schema| !schema.starts_with("pg_"))?;
    while schema.len() > MAX_NAME_BYTES {
        schema.pop();
    }
    Some(schema).filter(|schema| !schema.is_empty() && schema != "$user")
}

/// Splits at spaces. A backslash makes the next character an ordinary one.
fn split_options(options: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut characters = options.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => word.extend(characters.next()),
            _ if character.is_ascii_whitespace() => words.push(std::mem::take(&mut word)),
            _ => word.push(character),
        }
    }
    words.push(word);
    words
}

/// The server takes `-c name=value`, `-cname=value` and `--name=value`, and reads `-` in a name as `_`.
fn search_path(option: &str) -> Option<&str> {
    let setting = option.strip_prefix("--").or_else(|| option.strip_prefix("-c")).unwrap_or(option);
    let (name, value) = setting.split_once('=')?;
    name.replace('-', "_").eq_ignore_ascii_case("search_path").then_some(value)
}

/// Splits at commas. Outside double quotes, spaces don't count, and letters are lower case.
fn split_path(path: &str) -> Vec<String> {
    let mut schemas = Vec::new();
    let mut schema = String::new();
    let mut is_quoted = false;
    for character in path.chars() {
        match character {
            '"' => is_quoted = !is_quoted,
            _ if is_quoted => schema.push(character),
            ',' => schemas.push(std::mem::take(&mut schema)),
            _ if character.is_ascii_whitespace() => {}
            _ => schema.push(character.to_ascii_lowercase()),
        }
    }
    schemas.push(schema);
    schemas
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_schema_are_equal() {
        for options in [
            "-c search_path=app",
            "-csearch_path=App,public",
            "--search-path=\"app\"",
            r"-c search_path=old -c a=b -c SEARCH_PATH=pg_catalog,\ app,\ public",
        ] {
            assert_eq!(first_schema(options).as_deref(), Some("app"), "{options}");
        }
        assert_eq!(first_schema(r#"-c search_path="A,\ b",c"#).as_deref(), Some("A, b"));
    }

    #[test]
    fn options_without_a_fixed_schema_select_none() {
        for options in ["", "-c a=b", "-c search_path=", "-c search_path=\"$user\",public", r"-c a=b\ search_path=c"] {
            assert_eq!(first_schema(options), None, "{options}");
        }
    }
}
