//! Validates access log settings.

use std::path::Path;

use super::{
    Findings, address,
    balance::{invalid_header_name, is_header_name, is_identifier},
};
use crate::{
    Log, LogFormat, LogOutput,
    diagnostic::{CONTRADICTION, OUT_OF_RANGE, TOO_LARGE, WRONG_VALUE},
    template::{self, LogPart, Placeholder},
};

const MAX_TEMPLATE_BYTES: usize = 4096;
/// Maximum number of headers that an access log line may include. Each one is looked up in every request.
const MAX_HEADERS: usize = 20;
/// Headers that carry credentials, which anyone who can read the access log could reuse if they were logged.
const SENSITIVE_HEADERS: [&str; 4] = ["authorization", "proxy-authorization", "cookie", "set-cookie"];

pub(super) fn validate(log: &Log, findings: &mut Findings) {
    let Log { format, output, fields, headers, sample, .. } = log;
    validate_sample_rate("log.sample", *sample, findings);
    let is_fixed = matches!(format, LogFormat::Common | LogFormat::Combined);
    for (path, is_set) in [("log.fields", !fields.is_empty()), ("log.headers", !headers.is_empty())] {
        if is_fixed && is_set {
            let message = "this log format has a fixed set of fields";
            findings.add(path, CONTRADICTION, message).help("write `format = \"json\"` or `\"logfmt\"`");
        }
    }
    if headers.len() > MAX_HEADERS {
        let message = format!("too many headers: {}; the limit is {MAX_HEADERS}", headers.len());
        findings.add("log.headers", TOO_LARGE, message);
    }
    for (index, name) in headers.iter().enumerate() {
        let path = format!("log.headers[{index}]");
        if !is_header_name(name) {
            findings.add(&path, WRONG_VALUE, invalid_header_name(name));
        } else if SENSITIVE_HEADERS.iter().any(|secret| name.eq_ignore_ascii_case(secret)) {
            findings.add(&path, WRONG_VALUE, format!("`{name}` contains credentials and must not be logged"));
        }
    }
    validate_output(output, findings);
    log.template.iter().for_each(|template| validate_template(template, log, findings));
}

fn validate_template(template: &str, log: &Log, findings: &mut Findings) {
    const PATH: &str = "log.template";
    if log.format != LogFormat::default() || !log.fields.is_empty() || !log.headers.is_empty() {
        findings
            .add(PATH, CONTRADICTION, "the template is the whole line")
            .help("remove `format`, `fields` and `headers`");
    }
    if template.is_empty()
        || template.len() > MAX_TEMPLATE_BYTES
        || template.contains(|c: char| c.is_control() && c != '\t')
    {
        findings.add(
            PATH,
            WRONG_VALUE,
            format!("the template must be one line of 1 to {MAX_TEMPLATE_BYTES} bytes"),
        );
        return;
    }
    super::placeholder::validate_log_template(PATH, template, findings);
    let parts = template::parse_log(template);
    findings.check_range(
        PATH,
        parts.iter().filter(|part| matches!(part, LogPart::Request(_))).count(),
        0..=2 * MAX_HEADERS,
    );
    for part in parts {
        match part {
            LogPart::Request(Placeholder::Header(name)) if SENSITIVE_HEADERS.contains(&name.as_str()) => {
                findings.add(
                    PATH,
                    WRONG_VALUE,
                    format!("`{name}` contains credentials and must not be logged"),
                );
            }
            LogPart::Request(Placeholder::Uri | Placeholder::Query) if !log.query => {
                findings
                    .add(PATH, CONTRADICTION, "the template has the query, although `query = false`")
                    .help("write `{path}`");
            }
            _ => {}
        }
    }
}

/// Checks that a sampling rate is from 0 to 1.
pub(super) fn validate_sample_rate(path: &str, rate: f64, findings: &mut Findings) {
    if !(0.0..=1.0).contains(&rate) {
        let message = format!("`{path}` must be from 0 to 1, not {rate}");
        findings.add(path, OUT_OF_RANGE, message).help("write 0.01 for one in a hundred");
    }
}

fn validate_output(output: &LogOutput, findings: &mut Findings) {
    let path = "log.output";
    match output {
        LogOutput::Stdout | LogOutput::Journal | LogOutput::Nowhere => {}
        LogOutput::File(name) => {
            if !name.split('.').all(is_identifier) {
                let message =
                    format!("`{name}` is not a valid file name: use letters, digits, `.`, `_` and `-`");
                let help = "the file is created in the node's `[log] directory`";
                findings.add(path, WRONG_VALUE, message).help(help);
            }
        }
        LogOutput::SyslogUdp(to) | LogOutput::SyslogTcp(to) => address::validate(path, to, findings),
        LogOutput::SyslogUnix(file) => {
            if !Path::new(file).is_absolute() {
                findings.add(path, WRONG_VALUE, format!("`{file}` is not an absolute path"));
            }
        }
    }
}
