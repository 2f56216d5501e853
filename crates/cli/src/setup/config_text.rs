//! Reads and edits a `kvorum.toml`, so that `setup` can copy and replace options.
//!
//! Values are not interpreted: the node validates them. Edits keep the operator's comments and layout.

use std::collections::BTreeMap;
use std::path::Path;

use toml_edit::{Array, DocumentMut, InlineTable, Item, Value};

use super::ERROR_CODE;
use crate::failure::Failure;

/// Options by name, each with the canonical TOML text of its value.
pub(super) type Settings = BTreeMap<String, String>;

/// A parsed configuration file.
pub(super) struct ConfigText(DocumentMut);

impl ConfigText {
    /// Parses `text`, the content of the file `path`.
    ///
    /// # Errors
    /// [`Failure`] if it is not valid TOML. The message names the line without quoting it, because it may
    /// hold a secret.
    pub(super) fn parse(text: &str, path: &Path) -> Result<Self, Failure> {
        text.parse().map(Self).map_err(|error| {
            let start = error.span().map_or(0, |span| span.start);
            debug_assert!(text.is_char_boundary(start));
            let before = text.get(..start).unwrap_or_default();
            let line = 1 + before.matches('\n').count();
            let message = format!("{}, line {line}: {}", path.display(), error.message());
            Failure::failed(ERROR_CODE, message).hint("correct the file, and run the command again")
        })
    }

    /// Returns the options under their top-level names: `url` in `[archive]` is `archive_url`, and the `[[rate_limit]]`
    /// tables become one array.
    pub(super) fn settings(&self) -> Settings {
        let mut settings = Settings::new();
        for (name, item) in self.0.iter() {
            match item.clone().into_value().as_ref().map(canonical) {
                Ok(Value::InlineTable(table)) => settings.extend(
                    table.iter().map(|(key, value)| (format!("{name}_{key}"), canonical(value).to_string())),
                ),
                Ok(value) => drop(settings.insert(name.to_owned(), value.to_string())),
                Err(_) => {}
            }
        }
        settings
    }

    /// Returns the text with the `new` options in place of the options and tables that match `is_replaced`.
    ///
    /// # Errors
    /// [`Failure`] if a value in `new` is not valid TOML.
    pub(super) fn replace(
        mut self,
        is_replaced: impl Fn(&str) -> bool,
        new: &Settings,
    ) -> Result<String, Failure> {
        self.0.retain(|name, item| !is_replaced(name) || (item.is_value() && new.contains_key(name)));
        for (name, text) in new {
            let invalid =
                |_| Failure::failed(ERROR_CODE, format!("the recorded value of {name} is not valid TOML"));
            let mut value: Value = text.parse().map_err(invalid)?;
            let item = self.0.entry(name).or_insert(Item::None);
            *value.decor_mut() = item.as_value().map_or_default(|old| old.decor().clone());
            *item = Item::Value(value);
        }
        Ok(self.0.to_string())
    }
}

/// Strips the formatting from `value`, so that equal values have equal text.
fn canonical(value: &Value) -> Value {
    match value {
        Value::String(text) => text.value().into(),
        Value::Integer(number) => (*number.value()).into(),
        Value::Float(number) => (*number.value()).into(),
        Value::Boolean(on) => (*on.value()).into(),
        Value::Datetime(time) => (*time.value()).into(),
        Value::Array(items) => items.iter().map(canonical).collect::<Array>().into(),
        Value::InlineTable(table) => {
            table.iter().map(|(key, value)| (key, canonical(value))).collect::<InlineTable>().into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> ConfigText {
        ConfigText::parse(text, Path::new("kvorum.toml")).unwrap()
    }

    fn settings<const N: usize>(options: [(&str, &str); N]) -> Settings {
        options.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
    }

    #[test]
    fn backup_options_are_found_in_every_toml_form() {
        for text in [
            "archive_url = '/a#b,c' # why\narchive_retention=3",
            "\u{feff}\"archive_url\" = \"/a#b,c\"\r\n#archive_key_file = 'k'\r\narchive_retention = 0x3\r\n",
            "archive.url = '/a#b,c'\narchive . retention = 3\n",
            "archive = { url = '/a#b,c', retention = 3 }\n",
            "[ archive ] # it's here\n  url = '/a#b,c'\n\nretention = 3\n",
        ] {
            let expected = settings([("archive_url", "\"/a#b,c\""), ("archive_retention", "3")]);
            assert_eq!(parse(text).settings(), expected, "{text}");
            let new = settings([("archive_url", "\"/new\"")]);
            let replaced = parse(text).replace(|name| name.starts_with("archive"), &new).unwrap();
            assert_eq!(parse(&replaced).settings(), new, "{text}");
        }
    }

    #[test]
    fn edit_keeps_comments_and_limit_tables() {
        let text = "# above\na = 1 # beside\nb = [\n 'x', # one\n]\n[[rate_limit]]\nuser = 'ci'\n[[rate_limit]]\nuser = '*'\n";
        let limits = r#"[{ user = "ci" }, { user = "*" }]"#;
        assert_eq!(parse(text).settings(), settings([("a", "1"), ("b", r#"["x"]"#), ("rate_limit", limits)]));
        let edited = parse(text).replace(|name| name == "a", &settings([("a", "2"), ("c", "3")])).unwrap();
        assert_eq!(
            edited,
            text.replace("a = 1", "a = 2").replacen("[[rate_limit]]", "c = 3\n[[rate_limit]]", 1)
        );
    }

    #[test]
    fn syntax_error_names_line_without_quoting_it() {
        let parsed = ConfigText::parse("id = 1\ncluster_secret = hunter2\n", Path::new("kvorum.toml"));
        let message = format!("{:?}", parsed.err().unwrap());
        assert!(message.contains("kvorum.toml, line 2") && !message.contains("hunter2"), "{message}");
    }
}
