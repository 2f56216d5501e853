//! Text log format: the default one, with control characters escaped.
//!
//! Errors quote the names of users, members and certificates, which must not forge a line or control a terminal.

use std::fmt::{self, Debug};

use kvorum_units::escape_controls;
use tracing::field::{Field, Visit};
use tracing_subscriber::field::{RecordFields, VisitOutput as _};
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultVisitor, Writer};

/// Formats the message and the fields of an event or a span.
pub(super) struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut visitor = EscapingVisitor(DefaultVisitor::new(writer, true));
        fields.record(&mut visitor);
        visitor.0.finish()
    }
}

struct EscapingVisitor<'writer>(DefaultVisitor<'writer>);

impl Visit for EscapingVisitor<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let text = format!("{value:?}");
        self.0.record_debug(field, &format_args!("{}", escape_controls(&text)));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        // Like the default format, quote every string except the message.
        if field.name() == "message" {
            self.record_debug(field, &format_args!("{value}"));
        } else {
            self.record_debug(field, &value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_log_escapes_messages_and_fields() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let lines = tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).with_ansi(false);
        let name = "a\x1b\nb";
        tracing::subscriber::with_default(lines.fmt_fields(EscapedFields).finish(), || {
            tracing::info!(reason = %name, user = "bob", "saw {name}");
        });
        let line = std::fs::read_to_string(file.path()).unwrap();
        assert!(line.trim_end().ends_with(r#"saw a\x1b\nb reason=a\x1b\nb user="bob""#), "{line}");
    }
}
