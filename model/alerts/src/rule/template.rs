//! Expands the labels and annotations of a rule, with the variables of Prometheus.

use super::{Sample, functions};
use serde_json::{Value, json};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use text::template::{Template, TemplateError, float};

const VARIABLES: &str = "{{$labels := .Labels}}{{$value := .Value}}{{$externalLabels := .ExternalLabels}}\
                         {{$externalURL := .ExternalURL}}";
/// The most distinct queries that the templates of one rule may run in one evaluation.
const QUERIES_MAX: usize = 50;
/// The longest result of one template.
const TEXT_BYTES_MAX: usize = 4_096;

/// The results of the template function `query`.
///
/// Expanding cannot wait for other nodes. It notes each query without a result, and the caller
/// expands again after [`Self::answer`] until nothing is [wanted](Self::take_wanted).
#[derive(Debug, Default)]
pub struct Queries {
    answers: BTreeMap<String, Result<Value, TemplateError>>,
    wanted: RefCell<BTreeSet<String>>,
    is_cancelled: Arc<AtomicBool>,
}

/// The parsed labels or annotations of a rule.
pub(super) struct Expander<'a> {
    templates: Vec<(&'a String, Result<Template, TemplateError>)>,
    queries: &'a Queries,
}

impl Queries {
    /// Returns a flag that makes all further expanding fail quickly. Each template is bounded, but
    /// those of all alerts together could run for hours.
    pub fn cancel_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_cancelled)
    }

    fn check_cancelled(&self) -> Result<(), TemplateError> {
        if self.is_cancelled.load(Ordering::Relaxed) { Err(TemplateError("cancelled".to_owned())) } else { Ok(()) }
    }

    /// Returns the queries that templates have asked for since the last call.
    pub fn take_wanted(&mut self) -> BTreeSet<String> {
        self.wanted.take()
    }

    /// Stores the samples of a query, or the reason why it failed. A template sees only as many
    /// samples as a rule may have alerts.
    pub fn answer(&mut self, query: String, samples: Result<Vec<Sample>, String>) {
        let sample = |(labels, value): &Sample| json!({"Labels": labels, "Value": float::value(*value)});
        let list = samples.map(|samples| samples.iter().take(super::ALERTS_MAX).map(sample).collect());
        self.answers.insert(query, list.map_err(TemplateError));
    }

    pub(super) fn get(&self, query: &str) -> Result<Value, TemplateError> {
        if let Some(answer) = self.answers.get(query) {
            return answer.clone();
        }
        let mut wanted = self.wanted.borrow_mut();
        if self.answers.len() + wanted.len() < QUERIES_MAX {
            wanted.insert(query.to_owned());
        }
        Err(TemplateError(format!("the rule's templates run more than {QUERIES_MAX} queries")))
    }
}

impl<'a> Expander<'a> {
    pub(super) fn new(texts: &'a BTreeMap<String, String>, queries: &'a Queries) -> Self {
        Self { templates: texts.iter().map(|(name, text)| (name, parse(text))).collect(), queries }
    }

    /// Expands each template. As in Prometheus, an error replaces the text and the alert stays.
    pub(super) fn expand(&self, (labels, value): &Sample) -> BTreeMap<String, String> {
        let root = json!({"Labels": labels, "Value": float::value(*value), "ExternalLabels": {}, "ExternalURL": ""});
        let call = |name: &str, arguments| {
            self.queries.check_cancelled().and_then(|()| functions::call(name, arguments, self.queries))
        };
        let expand = |template: &Result<Template, TemplateError>| {
            let text = self.queries.check_cancelled().and_then(|()| template.as_ref().map_err(Clone::clone));
            let text = text.and_then(|template| template.render_with(&root, &call));
            let text = text.unwrap_or_else(|TemplateError(reason)| format!("<error expanding template: {reason}>"));
            text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
        };
        self.templates.iter().map(|(name, template)| ((*name).clone(), expand(template))).collect()
    }
}

pub(super) fn parse(text: &str) -> Result<Template, TemplateError> {
    let template = Template::parse_with(&format!("{VARIABLES}{text}"), functions::NAMES)?;
    template.check_variables().map(|()| template.with_empty_missing_keys())
}

#[cfg(test)]
mod tests {
    use super::*;
    use promql::series::Labels;

    fn sample(instance: &str, value: f64) -> Sample {
        (Labels::from([("__name__".into(), "m".into()), ("instance".into(), instance.into())]), value)
    }

    fn expand(text: &str, value: f64) -> String {
        let texts = BTreeMap::from([(String::new(), text.to_owned())]);
        let mut queries = Queries::default();
        loop {
            let expanded = Expander::new(&texts, &queries).expand(&sample("db.example.org:9100", value));
            let Some(query) = queries.take_wanted().pop_first() else { return expanded[""].clone() };
            let samples = if query == "two" { vec![sample("b", 2.0), sample("a", 1.0)] } else { Vec::new() };
            queries.answer(query, Ok(samples));
        }
    }

    /// Each line has a value, a template and the text that Prometheus 3.5 gives. An integration
    /// test checks the file with promtool.
    #[test]
    fn templates_expand_as_in_prometheus() {
        for line in include_str!("templates.txt").lines() {
            let [value, template, text] = line.split(" => ").collect::<Vec<_>>()[..] else { panic!("{line}") };
            assert_eq!(expand(template, value.parse().unwrap()), text, "{template}");
        }
    }

    #[test]
    fn nothing_is_rendered_once_the_caller_has_cancelled() {
        let queries = Queries::default();
        queries.cancel_flag().store(true, Ordering::Relaxed);
        let texts = BTreeMap::from([(String::new(), "text".to_owned())]);
        assert!(Expander::new(&texts, &queries).expand(&sample("a", 0.0))[""].contains("cancelled"));
    }

    #[test]
    fn an_error_replaces_the_text_and_queries_are_bounded() {
        assert_eq!(
            expand(r#"{{ query "none" | first }}"#, 0.0),
            "<error expanding template: first: the list is empty>"
        );
        let many: String = (0..=QUERIES_MAX).map(|number| format!(r#"{{{{ query "{number}" }}}}"#)).collect();
        assert!(expand(&many, 0.0).contains("more than 50 queries"));
    }
}
