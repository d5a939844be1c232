//! Runs Go's text/template with Swarm's functions, within a budget of work and memory.
//!
//! The library bounds only its loops and its depth. So each function and each named template charges a budget here.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc,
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
const CALL: usize = 128;
/// The widest padding of a verb of `printf`, in bytes.
const MAX_WIDTH: usize = 1 << 16;
/// The library's parser recurses for each, without a limit of its own.
const MAX_ELSE_IF: usize = 128;
const UNBALANCED: &str = "an {{end}} is missing or left over";
const TOO_COSTLY: &str = "the template takes too much work or memory";
const UNREFERENCED: &str = "it reads a secret or config that the service does not have";

/// The answers of the functions `secret`, `config` and `env`, by argument.
#[derive(Default)]
pub(super) struct Sources {
    pub(super) secrets: BTreeMap<String, Shared<FileSpec>>,
    pub(super) configs: BTreeMap<String, Shared<FileSpec>>,
    pub(super) env: BTreeMap<String, String>,
}

/// It has no `Debug`, since it may quote a secret.
pub(crate) struct Failure(TemplateError);

impl Failure {
    pub(super) fn new(why: &str) -> Failure {
        Failure(TemplateError::Exec(why.to_owned()))
    }

    pub(super) fn of_setting(self, text: &str) -> ApiError {
        let why = match self.0 {
            TemplateError::MissingKey { key } => format!("has the unknown field {key:.64}"),
            TemplateError::RangeIterLimit | TemplateError::Write => format!("fails: {TOO_COSTLY}"),
            TemplateError::Exec(why) => format!("fails: {why:.200}"),
            other => format!("is invalid: {:.200}", other.to_string()),
        };
        let hint = r#"use fields such as {{.Node.Hostname}} or {{.Task.Slot}}; write {{"{{"}} for two braces"#;
        ApiError::new(Code::Invalid, format!("the template {text:.80} {why}"), hint)
    }

    /// Quotes nothing of the template or its values.
    pub(crate) fn of_file(self, kind: FileKind, name: &str) -> ApiError {
        let why = match self.0 {
            TemplateError::Parse { line, .. } | TemplateError::Lex { line, .. } => {
                format!("line {line} has a syntax error")
            }
            TemplateError::MissingKey { .. } => "it uses an unknown field or a missing label".to_owned(),
            TemplateError::UndefinedFunction(_) => "it calls an unknown function".to_owned(),
            TemplateError::RangeIterLimit | TemplateError::RecursionLimit | TemplateError::Write => {
                TOO_COSTLY.to_owned()
            }
            TemplateError::Exec(why) if [TOO_COSTLY, UNBALANCED, UNREFERENCED].contains(&why.as_str()) => why,
            _ => "a value has the wrong type, or is not UTF-8".to_owned(),
        };
        ApiError::new(
            Code::Invalid,
            format!("the template of the {kind} {name} fails: {why}"),
            format!("create a corrected {kind}; give the service each file that it reads with --secret or --config"),
        )
    }
}

pub(crate) fn check_syntax(template: &[u8]) -> Result<(), Failure> {
    checked(template).map(drop).map_err(Failure)
}

/// The library accepts a missing `{{end}}`, and drops the text after one too many. So an appended action must come last.
fn checked(template: &[u8]) -> gotmpl::Result<&str> {
    let text = utf8(template)?;
    let after_else = text.split("else").skip(1).map(str::trim_start);
    if after_else
        .filter(|rest| rest.starts_with("if") || rest.starts_with("with"))
        .count()
        > MAX_ELSE_IF
    {
        return Err(TemplateError::Exec(TOO_COSTLY.into()));
    }
    let (root, _) = Parser::new(&[text, " {{0}}"].concat(), "{{", "}}")?.parse()?;
    match root.nodes.last() {
        Some(Node::Action(last)) if last.pos.offset > text.len() => Ok(text),
        _ => Err(TemplateError::Exec(UNBALANCED.into())),
    }
}

/// The result has at most `limit` bytes, and the work is of the order of twice that. Settings have no `sources`.
pub(super) fn run(
    template: &[u8],
    data: &Value,
    sources: Option<&Arc<Sources>>,
    limit: usize,
) -> Result<String, Failure> {
    let run = || {
        let (text, work) = (checked(template)?, limit.saturating_mul(2));
        let budget = Budget::new(work);
        // A turn of a loop, or a named template, runs at most the whole text.
        let turns = work / text.len().max(1) + 1;
        let template = with_functions(&budget, sources)
            .missing_key(MissingKey::Error)
            .max_range_iters(turns as u64)
            .parse(text)?;
        let mut out = Limited(String::new(), limit);
        charge_named_templates(template, &budget, text.len())?.execute_fmt(&mut out, data)?;
        Ok(out.0)
    };
    run().map_err(Failure)
}

fn utf8(bytes: &[u8]) -> gotmpl::Result<&str> {
    str::from_utf8(bytes).map_err(|_| TemplateError::Exec("the text is not UTF-8".into()))
}

struct Limited(String, usize);

impl fmt::Write for Limited {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.1 = self.1.checked_sub(text.len()).ok_or(fmt::Error)?;
        self.0.push_str(text);
        Ok(())
    }
}

/// The bytes that a template may still process.
#[derive(Clone)]
struct Budget(Arc<AtomicUsize>);

impl Budget {
    fn new(bytes: usize) -> Budget {
        Budget(Arc::new(AtomicUsize::new(bytes)))
    }

    fn left_after(&self, bytes: usize) -> gotmpl::Result<usize> {
        let left = self.0.load(Ordering::Relaxed).checked_sub(bytes);
        left.ok_or_else(|| TemplateError::Exec(TOO_COSTLY.into()))
    }

    fn charge(&self, bytes: usize) -> gotmpl::Result<()> {
        self.0.store(self.left_after(bytes)?, Ordering::Relaxed);
        Ok(())
    }
}

/// Makes each named template begin with a charge, since they can call each other without a loop.
fn charge_named_templates(mut template: Template, budget: &Budget, cost: usize) -> gotmpl::Result<Template> {
    let names: Vec<String> = template.templates().into_iter().map(str::to_owned).collect();
    if names.is_empty() {
        return Ok(template);
    }
    let budget = budget.clone();
    let charge = move |_: &[Value]| budget.charge(cost + CALL).map(|()| string(""));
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

fn with_functions(budget: &Budget, sources: Option<&Arc<Sources>>) -> Template {
    let own = ["index", "join"];
    let of_files = ["secret", "config", "env"].into_iter().filter(|_| sources.is_some());
    let mut template = Template::new("");
    for name in TEXT_FUNCTIONS.into_iter().chain(COMPARISONS).chain(own).chain(of_files) {
        let (budget, sources) = (budget.clone(), sources.cloned().unwrap_or_default());
        template = template.func(name, move |args: &[Value]| {
            budget.left_after(largest_result(name, args))?;
            let result = call(name, args, &sources)?;
            let read = if name == "index" {
                0
            } else {
                args.iter().map(size).sum()
            };
            budget.charge(CALL + read.max(size(&result))).map(|()| result)
        });
    }
    template
}

fn size(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len() + 1,
        Value::Map(map) => map.iter().map(|(key, value)| key.len() + size(value)).sum(),
        _ => 32,
    }
}

/// Bounds a call's memory beforehand, up to the small factor of escapes.
fn largest_result(name: &str, args: &[Value]) -> usize {
    let sum = args.iter().map(size).sum::<usize>();
    match (name, args) {
        ("index", _) => 0,
        ("join", [separator, ..]) => sum.saturating_add(size(separator).saturating_mul(args.len())),
        ("printf", [Value::String(format), ..]) => {
            let largest = args.iter().skip(1).map(size).max().unwrap_or(0);
            let verbs = format.split('%').skip(1).map(|rest| {
                let flags = rest.split(|c: char| c.is_ascii_alphabetic()).next().unwrap_or_default();
                let digits = flags.bytes().filter(u8::is_ascii_digit).count();
                let width = if flags.contains('*') || digits > 3 {
                    MAX_WIDTH
                } else {
                    1000
                };
                width + if flags.contains('[') { largest } else { 0 }
            });
            verbs.fold(sum, usize::saturating_add)
        }
        _ => sum,
    }
}

fn call(name: &str, args: &[Value], sources: &Sources) -> gotmpl::Result<Value> {
    let file = |files: &BTreeMap<String, Shared<FileSpec>>, target: &str| {
        let file = files
            .get(target)
            .ok_or_else(|| TemplateError::Exec(UNREFERENCED.into()))?;
        utf8(&file.data.0).map(string)
    };
    let texts: Option<Vec<&str>> = args.iter().map(text_of).collect();
    match (name, texts.as_deref(), args) {
        // The maps of Swarm hold strings, so a missing key gives an empty one.
        ("index", _, [Value::Map(map), Value::String(key)]) => {
            Ok(map.get(&**key).cloned().unwrap_or_else(|| string("")))
        }
        ("index", _, [value, keys @ ..]) => keys.iter().try_fold(value.clone(), |value, key| value.index(key)),
        ("join", Some([separator, words @ ..]), _) => Ok(string(&words.join(separator))),
        ("secret", Some([target]), _) => file(&sources.secrets, target),
        ("config", Some([target]), _) => file(&sources.configs, target),
        ("env", Some([variable]), _) => Ok(string(sources.env.get(*variable).map_or("", String::as_str))),
        ("printf", _, [Value::String(format), ..]) => {
            call_library(name, &zero_padded(format, args)).map(|text| string(&text))
        }
        _ if TEXT_FUNCTIONS.contains(&name) => call_library(name, args).map(|text| string(&text)),
        _ if COMPARISONS.contains(&name) => call_library(name, args).map(|text| Value::Bool(text == "true")),
        _ => Err(TemplateError::Exec(format!("wrong arguments for {name}"))),
    }
}

/// The library offers its functions only to templates.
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
        if let (Some(width), Some(text)) = (width.filter(|_| rest.starts_with(['s', 'v'])), text_of(arg)) {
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
