//! Runs Go's text/template with Swarm's functions, within a budget of work and memory.
//!
//! Users write these templates in secrets, configs and the settings of services, and must not be able to stall a
//! daemon with one. The library `gotmpl` bounds only its loops and its depth. So each function and each named template
//! charges a [`Budget`] here.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use gotmpl::{
    MissingKey, Template, TemplateError, Value,
    parse::{Node, Parser},
};
use model::{
    ApiError, Code, Shared,
    api::{FileKind, FileSpec},
};

/// The library's functions whose work grows with their arguments, by the kind of their result.
const TEXT_FUNCTIONS: [&str; 7] = ["print", "printf", "println", "html", "js", "urlquery", "slice"];
const COMPARISONS: [&str; 6] = ["eq", "ne", "lt", "le", "gt", "ge"];
/// The cost of a call, in bytes.
const CALL_COST: usize = 128;
/// The widest padding of a verb of `printf`, in bytes.
const MAX_WIDTH: usize = 1 << 16;
/// The widest padding of a verb whose width has at most [`SHORT_WIDTH_DIGITS`] digits.
const MAX_SHORT_WIDTH: usize = 1000;
const SHORT_WIDTH_DIGITS: usize = 3;
/// The size that is charged for a value other than a string or a map.
const OTHER_VALUE_SIZE: usize = 32;
/// The maximum number of `else if` and `else with`. The library's parser recurses for each, without a limit.
const MAX_ELSE_IF: usize = 128;

/// A failure that netd detects, and not the library. Its message quotes nothing, so it is safe for secrets.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(crate) enum Violation {
    #[error("an {{{{end}}}} is missing or left over")]
    Unbalanced,
    #[error("the template takes too much work or memory")]
    TooCostly,
    #[error("it reads a secret or config that the service does not have")]
    UnreferencedFile,
}

/// The answers of the functions `secret`, `config` and `env`, by argument.
#[derive(Default)]
pub(super) struct Sources {
    pub(super) secrets: BTreeMap<String, Shared<FileSpec>>,
    pub(super) configs: BTreeMap<String, Shared<FileSpec>>,
    pub(super) env: BTreeMap<String, String>,
}

/// Why a template failed. It has no `Debug`, since it may quote a secret.
pub(crate) enum Failure {
    Violation(Violation),
    Other(TemplateError),
}

impl From<TemplateError> for Failure {
    fn from(error: TemplateError) -> Failure {
        Failure::Other(error)
    }
}

impl Failure {
    pub(super) fn new(reason: &str) -> Failure {
        Failure::Other(TemplateError::Exec(reason.to_owned()))
    }

    /// Converts to the error for the template `text` in a service's setting, which is not secret.
    pub(super) fn into_setting_error(self, text: &str) -> ApiError {
        let reason = match self {
            Failure::Violation(violation) => format!("fails: {violation}"),
            Failure::Other(error) => match error {
                TemplateError::MissingKey { key } => format!("has the unknown field {key:.64}"),
                TemplateError::RangeIterLimit | TemplateError::Write => format!("fails: {}", Violation::TooCostly),
                TemplateError::Exec(reason) => format!("fails: {reason:.200}"),
                other => format!("is invalid: {:.200}", other.to_string()),
            },
        };
        let hint = r#"use fields such as {{.Node.Hostname}} or {{.Task.Slot}}; write {{"{{"}} for two braces"#;
        ApiError::new(Code::Invalid, format!("the template {text:.80} {reason}"), hint)
    }

    /// Converts to the error for a secret or config. It quotes nothing of the template or its values.
    pub(crate) fn into_file_error(self, kind: FileKind, name: &str) -> ApiError {
        let reason = match self {
            Failure::Violation(violation) => violation.to_string(),
            Failure::Other(error) => match error {
                TemplateError::Parse { line, .. } | TemplateError::Lex { line, .. } => {
                    format!("line {line} has a syntax error")
                }
                TemplateError::MissingKey { .. } => "it uses an unknown field or a missing label".to_owned(),
                TemplateError::UndefinedFunction(_) => "it calls an unknown function".to_owned(),
                TemplateError::RangeIterLimit | TemplateError::RecursionLimit | TemplateError::Write => {
                    Violation::TooCostly.to_string()
                }
                _ => "a value has the wrong type, or is not UTF-8".to_owned(),
            },
        };
        ApiError::new(
            Code::Invalid,
            format!("the template of the {kind} {name} fails: {reason}"),
            format!("create a corrected {kind}; give the service each file that it reads with --secret or --config"),
        )
    }
}

pub(crate) fn check_syntax(template: &[u8]) -> Result<(), Failure> {
    validate(template).map(drop)
}

/// Checks the syntax, and returns the template as text.
fn validate(template: &[u8]) -> Result<&str, Failure> {
    let text = utf8(template)?;
    let after_else = text.split("else").skip(1).map(str::trim_start);
    let chained = after_else.filter(|rest| rest.starts_with("if") || rest.starts_with("with"));
    if chained.count() > MAX_ELSE_IF {
        return Err(Failure::Violation(Violation::TooCostly));
    }

    // The library accepts a missing `{{end}}`, and drops the text after one too many. Append an action: it ends up
    // last at the top level only if the template is balanced.
    let (root, _) = Parser::new(&[text, " {{0}}"].concat(), "{{", "}}")?.parse()?;
    match root.nodes.last() {
        Some(Node::Action(last)) if last.pos.offset > text.len() => Ok(text),
        _ => Err(Failure::Violation(Violation::Unbalanced)),
    }
}

/// Renders a template with the fields in `data`.
///
/// The result has at most `limit` bytes, and the work is of the order of twice that. Without `sources`, as for
/// settings, the functions `secret`, `config` and `env` are undefined.
pub(super) fn run(
    template: &[u8],
    data: &Value,
    sources: Option<&Arc<Sources>>,
    limit: usize,
) -> Result<String, Failure> {
    let text = validate(template)?;
    let work = limit.saturating_mul(2);
    let budget = Budget::new(work);

    // An iteration of a loop, or a named template, runs at most the whole text.
    let max_iterations = work / text.len().max(1) + 1;
    let template = template_with_functions(&budget, sources)
        .missing_key(MissingKey::Error)
        .max_range_iters(max_iterations as u64)
        .parse(text)?;
    let template = charge_named_templates(template, &budget, text.len())?;

    let mut output = BoundedOutput {
        text: String::new(),
        remaining: limit,
    };
    template
        .execute_fmt(&mut output, data)
        .map_err(|error| budget.classify(error))?;
    Ok(output.text)
}

fn utf8(bytes: &[u8]) -> gotmpl::Result<&str> {
    str::from_utf8(bytes).map_err(|_| TemplateError::Exec("the text is not UTF-8".into()))
}

/// A writer that fails once it would exceed its limit.
struct BoundedOutput {
    text: String,
    remaining: usize,
}

impl fmt::Write for BoundedOutput {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.remaining = self.remaining.checked_sub(text.len()).ok_or(fmt::Error)?;
        self.text.push_str(text);
        Ok(())
    }
}

/// The bytes that a template may still process, and why it was aborted. All of its functions share one.
#[derive(Clone)]
struct Budget {
    bytes_left: Arc<AtomicUsize>,
    /// `TemplateError::Exec` carries only text through the library, so the typed reason is kept here.
    violation: Arc<OnceLock<Violation>>,
}

impl Budget {
    fn new(bytes: usize) -> Budget {
        Budget {
            bytes_left: Arc::new(AtomicUsize::new(bytes)),
            violation: Arc::default(),
        }
    }

    /// Returns what would be left after a charge of `bytes`. Aborts the template if it cannot afford them.
    fn require(&self, bytes: usize) -> gotmpl::Result<usize> {
        let left = self.bytes_left.load(Ordering::Relaxed).checked_sub(bytes);
        left.ok_or_else(|| self.abort(Violation::TooCostly))
    }

    fn charge(&self, bytes: usize) -> gotmpl::Result<()> {
        self.bytes_left.store(self.require(bytes)?, Ordering::Relaxed);
        Ok(())
    }

    /// Records a violation, and returns the error with which a function stops the template.
    fn abort(&self, violation: Violation) -> TemplateError {
        TemplateError::Exec(self.violation.get_or_init(|| violation).to_string())
    }

    /// Recovers the violation behind the error with which the template has stopped, if there was one.
    fn classify(&self, error: TemplateError) -> Failure {
        match self.violation.get() {
            Some(violation) => Failure::Violation(*violation),
            None => Failure::Other(error),
        }
    }
}

/// Makes each named template begin with a charge, since they can call each other without a loop.
fn charge_named_templates(mut template: Template, budget: &Budget, cost: usize) -> gotmpl::Result<Template> {
    let names: Vec<String> = template.templates().into_iter().map(str::to_owned).collect();
    if names.is_empty() {
        return Ok(template);
    }

    // Parse a call of `charge`, to get syntax nodes that can be put in front of each body.
    let budget = budget.clone();
    let charge = move |_: &[Value]| budget.charge(cost + CALL_COST).map(|()| string(""));
    let call = Template::new("").func("charge", charge.clone());
    let call = call.parse(r#"{{define "call"}}{{charge}}{{end}}"#)?;
    let call = call.lookup("call").map(|body| body.nodes.clone()).unwrap_or_default();

    for name in names {
        if let Some(mut body) = template.lookup(&name).cloned() {
            body.nodes.splice(..0, call.clone());
            template = template.add_parse_tree(&name, body);
        }
    }
    Ok(template.func("charge", charge))
}

/// Creates an empty template whose functions charge `budget`.
fn template_with_functions(budget: &Budget, sources: Option<&Arc<Sources>>) -> Template {
    let mut names = [&TEXT_FUNCTIONS[..], &COMPARISONS, &["index", "join"]].concat();
    if sources.is_some() {
        names.extend(["secret", "config", "env"]);
    }

    let mut template = Template::new("");
    for name in names {
        let budget = budget.clone();
        let sources = sources.cloned().unwrap_or_default();
        template = template.func(name, move |args: &[Value]| {
            budget.require(largest_result(name, args))?;
            let result = call_function(name, args, &sources, &budget)?;

            // A lookup does not read the whole map, so it costs only its result.
            let read = if name == "index" {
                0
            } else {
                args.iter().map(value_size).sum()
            };
            budget
                .charge(CALL_COST + read.max(value_size(&result)))
                .map(|()| result)
        });
    }
    template
}

fn value_size(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len() + 1,
        Value::Map(map) => map.iter().map(|(key, value)| key.len() + value_size(value)).sum(),
        _ => OTHER_VALUE_SIZE,
    }
}

/// Bounds a call's memory beforehand, up to the small factor of escapes.
fn largest_result(name: &str, args: &[Value]) -> usize {
    let sum = args.iter().map(value_size).sum::<usize>();
    match (name, args) {
        ("index", _) => 0,
        ("join", [separator, ..]) => sum.saturating_add(value_size(separator).saturating_mul(args.len())),
        ("printf", [Value::String(format), ..]) => {
            let largest = args.iter().skip(1).map(value_size).max().unwrap_or(0);
            let verbs = format.split('%').skip(1).map(|rest| {
                let flags = rest.split(|c: char| c.is_ascii_alphabetic()).next().unwrap_or_default();
                let digits = flags.bytes().filter(u8::is_ascii_digit).count();
                let width = if flags.contains('*') || digits > SHORT_WIDTH_DIGITS {
                    MAX_WIDTH
                } else {
                    MAX_SHORT_WIDTH
                };
                // An explicit index, as in `%[1]s`, can print any argument once more.
                width + if flags.contains('[') { largest } else { 0 }
            });
            verbs.fold(sum, usize::saturating_add)
        }
        _ => sum,
    }
}

fn read_file(files: &BTreeMap<String, Shared<FileSpec>>, target: &str, budget: &Budget) -> gotmpl::Result<Value> {
    let file = files
        .get(target)
        .ok_or_else(|| budget.abort(Violation::UnreferencedFile))?;
    utf8(&file.data.0).map(string)
}

fn call_function(name: &str, args: &[Value], sources: &Sources, budget: &Budget) -> gotmpl::Result<Value> {
    // `None` unless all arguments are strings.
    let texts: Option<Vec<&str>> = args.iter().map(text_of).collect();
    match (name, texts.as_deref(), args) {
        // The maps of Swarm hold strings, so a missing key gives an empty one.
        ("index", _, [Value::Map(map), Value::String(key)]) => {
            Ok(map.get(&**key).cloned().unwrap_or_else(|| string("")))
        }
        ("index", _, [value, keys @ ..]) => keys.iter().try_fold(value.clone(), |value, key| value.index(key)),
        ("join", Some([separator, words @ ..]), _) => Ok(string(&words.join(separator))),
        ("secret", Some([target]), _) => read_file(&sources.secrets, target, budget),
        ("config", Some([target]), _) => read_file(&sources.configs, target, budget),
        ("env", Some([variable]), _) => Ok(string(sources.env.get(*variable).map_or("", String::as_str))),
        ("printf", _, [Value::String(format), ..]) => {
            call_library(name, &zero_padded(format, args)).map(|text| string(&text))
        }
        _ if TEXT_FUNCTIONS.contains(&name) => call_library(name, args).map(|text| string(&text)),
        _ if COMPARISONS.contains(&name) => call_library(name, args).map(|text| Value::Bool(text == "true")),
        _ => Err(TemplateError::Exec(format!("wrong arguments for {name}"))),
    }
}

/// Calls a built-in function of the library. It offers them only to templates, so this runs `{{name .a0 .a1 ...}}`.
fn call_library(name: &str, args: &[Value]) -> gotmpl::Result<String> {
    let keys: Vec<String> = (0..args.len()).map(|at| format!("a{at}")).collect();
    let fields: String = keys.iter().flat_map(|key| [" .", key]).collect();
    let data = map(keys.iter().map(String::as_str).zip(args.iter().cloned()));
    Template::new("")
        .parse(&["{{", name, &fields, "}}"].concat())?
        .execute_to_string(&data)
}

/// The arguments of `printf`, with zeros before the strings of verbs such as `%02s`. The library would use blanks.
fn zero_padded(format: &str, args: &[Value]) -> Vec<Value> {
    let mut args = args.to_vec();
    let format = format.replace("%%", "");
    for (verb, arg) in format.split('%').zip(&mut args).skip(1) {
        let (flags, rest) = verb.split_at(verb.find(|c: char| c.is_ascii_alphabetic()).unwrap_or(0));
        // These change which argument belongs to a verb.
        if flags.contains(['*', '[']) {
            break;
        }
        let width = flags.strip_prefix('0').and_then(|digits| digits.parse::<u16>().ok());
        if let Some(width) = width
            && rest.starts_with(['s', 'v'])
            && let Some(text) = text_of(arg)
        {
            *arg = string(&format!("{text:0>width$}", width = usize::from(width)));
        }
    }
    args
}

fn text_of(value: &Value) -> Option<&str> {
    match value {
        Value::String(text) => Some(text),
        _ => None,
    }
}

pub(super) fn string(text: &str) -> Value {
    Value::String(text.into())
}

pub(super) fn map<'a>(entries: impl IntoIterator<Item = (&'a str, Value)>) -> Value {
    Value::Map(Arc::new(
        entries.into_iter().map(|(key, value)| (key.into(), value)).collect(),
    ))
}
