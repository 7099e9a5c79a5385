//! `flotilla explain CODE`: prints the explanation of an error code.

use serde_json::json;

use crate::{
    codes::{CODES, CodeExplanation},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    style::Style,
};

/// Explain an error code, or list them all
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla explain E0201
  flotilla explain")]
pub(crate) struct Args {
    /// Error code, such as E0201
    code: Option<String>,
}

pub(crate) fn run(args: &Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let Some(code) = &args.code else {
        let all: Vec<CodePage> = pages().collect();
        let summary_line = |page: &CodePage| format!("{}  {}", page.code, page.title);
        globals.output.emit(
            "CodeList",
            || all.iter().map(to_json).collect(),
            |_| all.iter().map(summary_line).collect::<Vec<_>>().join("\n"),
        )?;
        return Ok(Exit::Done);
    };
    let page = pages().find(|page| page.code.eq_ignore_ascii_case(code)).ok_or_else(|| {
        Failure::new(Exit::NotFound, format!("unknown error code `{code}`"))
            .help("run `flotilla explain` to list all error codes")
    })?;
    globals.output.emit("Code", || to_json(&page), |style| render(&page, style))?;
    Ok(Exit::Done)
}

pub(crate) struct CodePage {
    pub(crate) code: String,
    pub(crate) title: &'static str,
    pub(crate) text: &'static str,
}

/// Returns the explanations of all of Flotilla's error codes, including those for spec validation (E01xx), in ascending
/// order of code.
pub(crate) fn pages() -> impl Iterator<Item = CodePage> {
    let to_page = |entry: &CodeExplanation| CodePage {
        code: entry.code.to_owned(),
        title: entry.title,
        text: entry.text,
    };
    let spec_pages = (101..200).filter_map(|number| {
        let code = format!("E{number:04}");
        let text = flotilla_spec::explain(&code)?;
        // The title is the first sentence of the text.
        let title = text.split_once(['.', ':']).map_or(text, |(first, _)| first);
        Some(CodePage { code, title, text })
    });
    CODES.iter().take(1).map(to_page).chain(spec_pages).chain(CODES.iter().skip(1).map(to_page))
}

fn to_json(page: &CodePage) -> serde_json::Value {
    json!({ "code": page.code, "title": page.title, "text": page.text })
}

fn render(page: &CodePage, style: Style) -> String {
    format!("{}\n\n{}", style.bold(&format!("{}: {}", page.code, page.title)), page.text)
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs, path::Path};

    use super::*;

    /// Collects the error codes that appear as string literals in the Rust sources under a directory.
    fn collect_codes(dir: &Path, found: &mut BTreeSet<String>) {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && !path.ends_with("target") {
                collect_codes(&path, found);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let source = fs::read_to_string(&path).unwrap();
                let is_code = |text: &&str| {
                    text.len() == 5
                        && text.starts_with(['E', 'W'])
                        && text[1..].bytes().all(|byte| byte.is_ascii_digit())
                };
                found.extend(source.split('"').filter(is_code).map(str::to_owned));
            }
        }
    }

    #[test]
    fn every_code_that_is_printed_is_explained() {
        let project = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        let mut printed = BTreeSet::new();
        for dir in [
            "cli/src",
            "node/src",
            "node/certificates/src",
            "node/controllers/src",
            "node/core/src",
            "node/discovery/src",
            "node/spec/src",
        ] {
            collect_codes(&project.join(dir), &mut printed);
        }
        let documented: BTreeSet<String> = pages().map(|page| page.code).collect();
        let missing: Vec<_> = printed.difference(&documented).collect();
        assert!(printed.len() > 60, "{printed:?}");
        assert!(missing.is_empty(), "add explanations for these codes to codes.rs: {missing:?}");
    }
}
