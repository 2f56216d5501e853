//! Reads the `AWS_*` variables.

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};

/// How to reach a bucket. It has no `Debug`, which would print the secret key.
#[derive(Default)]
pub(crate) struct Settings {
    pub(super) builder: AmazonS3Builder,
    /// The file with the CAs to trust instead of the system's.
    pub(super) ca_bundle: Option<PathBuf>,
}

impl Settings {
    /// Reads the settings from environment variables. Values are trimmed, because one that was stored with `echo`
    /// ends with a newline.
    ///
    /// # Errors
    /// A message that names an invalid variable, without its value.
    pub(crate) fn from_variables(
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, String> {
        let mut settings = Self::default();
        for (name, value) in variables {
            let Some(name) = name.to_str().filter(|name| name.starts_with("AWS_")) else { continue };
            if name == "AWS_CA_BUNDLE" {
                let file = trim(name, &value)?;
                settings.ca_bundle = (!file.is_empty()).then(|| PathBuf::from(file));
                continue;
            }

            let Ok(key) = name.to_ascii_lowercase().parse::<AmazonS3ConfigKey>() else { continue };
            let value = trim(name, &value)?;
            // An empty token would be sent as a header.
            if key != AmazonS3ConfigKey::Token || !value.is_empty() {
                settings.builder = settings.builder.with_config(key, value);
            }
        }
        Ok(settings)
    }
}

/// Removes white space and a byte order mark around the value of variable `name`, and rejects what no header can hold.
fn trim<'a>(name: &str, value: &'a OsStr) -> Result<&'a str, String> {
    let value = value.to_str().ok_or_else(|| format!("{name} is not valid UTF-8; set it again"))?;
    let value = value.trim_start_matches('\u{feff}').trim();
    if value.contains(char::is_control) {
        return Err(format!(
            "{name} contains a line break or another control character; set it again without one"
        ));
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    const VARIABLES: [(&str, AmazonS3ConfigKey); 6] = [
        ("AWS_ACCESS_KEY_ID", AmazonS3ConfigKey::AccessKeyId),
        ("AWS_SECRET_ACCESS_KEY", AmazonS3ConfigKey::SecretAccessKey),
        ("AWS_SESSION_TOKEN", AmazonS3ConfigKey::Token),
        ("AWS_REGION", AmazonS3ConfigKey::Region),
        ("AWS_DEFAULT_REGION", AmazonS3ConfigKey::Region),
        ("AWS_ROLE_ARN", AmazonS3ConfigKey::RoleArn),
    ];

    fn read(name: &str, value: &str) -> Result<Settings, String> {
        Settings::from_variables([(OsString::from(name), OsString::from(value))])
    }

    #[test]
    fn variable_is_trimmed() {
        for (name, key) in VARIABLES {
            for value in ["abc\n", "abc\r\n", " abc\t", "\u{feff}abc"] {
                let found = read(name, value).unwrap().builder.get_config_value(&key);
                assert_eq!(found.as_deref(), Some("abc"), "{name}={value:?}");
            }
        }
        let empty = read("AWS_SESSION_TOKEN", "\n").unwrap();
        assert_eq!(empty.builder.get_config_value(&AmazonS3ConfigKey::Token), None);
    }

    #[test]
    fn variable_with_control_character_is_named_but_not_shown() {
        for (name, _) in VARIABLES {
            for value in ["hunter2\nx", "hunter2\u{1}", "\u{7f}hunter2"] {
                let error = read(name, value).err().unwrap();
                assert!(error.contains(name) && !error.contains("hunter2"), "{error}");
            }
        }
        assert!(read("AWS_PAGER", "a\nb").is_ok(), "a variable of another program is ignored");
    }
}
