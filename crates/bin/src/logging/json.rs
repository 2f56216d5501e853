//! JSON log format, with either Kvorum's or etcd's field names.
//!
//! Keys are unique within an object, whatever an event or span names its fields. Strict parsers drop lines
//! with duplicate keys, and log stores would see two types under one name. A field whose name is taken gets
//! `_` appended.

use std::fmt::{self, Debug};

use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::{JsonFields, Writer};
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormattedFields};
use tracing_subscriber::registry::{LookupSpan, SpanRef};

/// The field names of a log line.
pub(super) enum JsonLines {
    /// `timestamp`, `level`, `message` and `target`, and `span` and `spans` within a span.
    Own,
    /// `level`, `ts`, `caller` and `msg`, for scripts and collectors written for etcd.
    Etcd,
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> FormatEvent<S, JsonFields> for JsonLines {
    fn format_event(
        &self,
        context: &FmtContext<'_, S, JsonFields>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let mut time = String::new();
        SystemTime.format_time(&mut Writer::new(&mut time))?;
        let level = event.metadata().level().as_str();
        let message = fields.message.unwrap_or_default();
        // Libraries that use the `log` crate pass their target in a field.
        let target = fields.others.iter().find(|(name, _)| *name == "log.target");
        let target = target.map_or_else(|| event.metadata().target().into(), |(_, target)| target.clone());

        // The standard fields come first, under the names that the format gives them.
        let mut parts: Vec<(&str, Value)> = match self {
            Self::Own => vec![
                ("timestamp", time.into()),
                ("level", level.into()),
                ("message", message.into()),
                ("target", target),
            ],
            Self::Etcd => vec![
                ("level", level.to_ascii_lowercase().into()),
                ("ts", time.into()),
                ("caller", target),
                ("msg", message.into()),
            ],
        };
        if let (Self::Own, Some(scope)) = (self, context.event_scope()) {
            let spans: Vec<_> = scope.from_root().map(|span| span_object(&span)).collect();
            parts.extend([("span", spans.last().cloned().into()), ("spans", spans.into())]);
        }

        // An event's own field may have the name of an earlier one, and JSON keys must be unique.
        let mut taken = Vec::new();
        for (name, value) in parts.into_iter().chain(fields.others) {
            let before = if taken.is_empty() { '{' } else { ',' };
            write!(writer, "{before}{}:{value}", Value::from(unique_key(name, &mut taken)))?;
        }
        writeln!(writer, "}}")
    }
}

/// Returns a span's name and fields as a JSON object.
fn span_object<S: for<'a> LookupSpan<'a>>(span: &SpanRef<'_, S>) -> Value {
    let extensions = span.extensions();
    let fields = extensions.get::<FormattedFields<JsonFields>>();
    let fields: Map<_, _> = fields.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    let mut taken = Vec::new();
    let all = [("name".to_owned(), span.name().into())].into_iter().chain(fields);
    all.map(|(name, value)| (unique_key(&name, &mut taken), value)).collect::<Map<_, _>>().into()
}

/// Reserves a unique key for the field `name`. The comparison ignores case, as Go's JSON decoder does.
fn unique_key(name: &str, taken: &mut Vec<String>) -> String {
    let mut key = name.to_owned();
    while taken.iter().any(|other| other.eq_ignore_ascii_case(&key)) {
        key.push('_');
    }
    taken.push(key.clone());
    key
}

#[derive(Default)]
struct Fields {
    message: Option<String>,
    others: Vec<(&'static str, Value)>,
}

impl Visit for Fields {
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.others.push((field.name(), value.into()));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.others.push((field.name(), value.into()));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.others.push((field.name(), value.into()));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.others.push((field.name(), value.into()));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" && self.message.is_none() {
            self.message = Some(value.to_owned());
        } else {
            self.others.push((field.name(), value.into()));
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}
