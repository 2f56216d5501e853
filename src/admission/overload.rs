//! The refusals of a node: each is worded and counted here, under the name of its [`Bound`].

use std::sync::Arc;
use std::time::Duration;

use crate::NodeId;
use crate::config::CallKind;
use crate::error::Error;
use crate::limit::Bound;
use crate::metrics::{Counter, Figures};

/// The bounds that a call meets when its kind is known.
const BY_KIND: [Bound; 4] = [Bound::Places, Bound::Share, Bound::Time, Bound::Rate];

/// Makes and counts refusals; clones count together.
#[derive(Debug, Clone)]
pub struct Refusals {
    /// The node that refuses.
    pub node: NodeId,
    counts: Arc<[(Bound, Option<CallKind>, Counter)]>,
}

impl Refusals {
    /// None yet on `node`.
    pub fn new(node: NodeId) -> Self {
        let kinds =
            |bound| if BY_KIND.contains(&bound) { CallKind::ALL.map(Some).to_vec() } else { vec![None] };
        let counts = |bound| kinds(bound).into_iter().map(move |calls| (bound, calls, Counter::default()));
        Self { node, counts: Bound::ALL.into_iter().flat_map(counts).collect() }
    }

    /// Refuses a call in the usual words of `bound`.
    pub fn by(&self, bound: Bound) -> Error {
        self.count(bound, None);
        Error::overloaded(self.node, bound)
    }

    /// Refuses a call for this `reason`. `calls` is its kind, if the bound looks at that.
    pub fn because(
        &self,
        bound: Bound,
        calls: Option<CallKind>,
        reason: String,
        retry_after: Duration,
    ) -> Error {
        self.count(bound, calls);
        Error::Overloaded { bound, reason, retry_after }
    }

    /// Counts a refusal that its front words itself.
    pub fn count(&self, bound: Bound, calls: Option<CallKind>) {
        if let Some((.., count)) = self.counts.iter().find(|of| (of.0, of.1) == (bound, calls)) {
            count.increment();
        }
    }

    /// Adds the counts.
    pub fn figures(&self, out: &mut Figures) {
        let counts = self.counts.iter().map(|(bound, calls, count)| {
            let calls = calls.map_or("requests", CallKind::name);
            let labels = vec![("class", calls.to_owned()), ("reason", bound.name().to_owned())];
            (labels, count.get())
        });
        out.counters("requests_rejected", "Calls refused for the sake of others, by kind and bound", counts);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Form;

    #[test]
    fn a_bound_has_one_name_in_the_error_the_metric_and_the_manual() {
        let refusals = Refusals::new(7);
        let manual = include_str!("../../docs/how-to/operations.md");
        let (_, table) = manual.split_once("| Limit | Meaning | Action |\n| --- | --- | --- |\n").unwrap();
        let rows = table.lines().map_while(|row| row.split('`').nth(1));
        assert_eq!(rows.collect::<Vec<_>>(), Bound::ALL.map(Bound::name));
        for bound in Bound::ALL {
            let name = bound.name();
            let error = if BY_KIND.contains(&bound) {
                refusals.because(bound, Some(CallKind::Writes), "no".to_owned(), Duration::ZERO)
            } else {
                refusals.by(bound)
            };
            assert!(error.to_string().contains(&format!("(limit: {name})")), "{error}");
            let mut figures = Figures::default();
            refusals.figures(&mut figures);
            let text = figures.encode(Form::Classic);
            assert_eq!(text.matches(&format!(",reason=\"{name}\"}} 1\n")).count(), 1, "{name}\n{text}");
        }
    }
}
