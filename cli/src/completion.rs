//! `flotilla completion SHELL`
//!
//! clap's scripts know verbs and options. What is appended to them asks `flotilla __complete` for the names of apps, nodes
//! and targets first.

use clap::CommandFactory as _;
use clap_complete::Shell as Dialect;

use crate::{
    args::{Cli, GlobalArgs},
    exit::{Exit, Failure},
};

/// Print the completion script of a shell
///
/// In bash, zsh and fish it completes the names of apps, nodes and targets as well.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  source <(flotilla completion bash)
  flotilla completion zsh > ~/.zfunc/_flotilla
  flotilla completion fish > ~/.config/fish/completions/flotilla.fish")]
pub(crate) struct Args {
    /// Shell that the script is for
    #[arg(value_enum)]
    dialect: Dialect,
}

/// Names win over what clap offers in their place, which are files.
const BASH: &str = r#"
_flotilla_names() {
    local IFS=$'\n' names
    names=$("${COMP_WORDS[0]}" __complete -- "${COMP_WORDS[@]:1:COMP_CWORD}" 2>/dev/null)
    if [[ -n $names ]]; then
        COMPREPLY=($names)
        __ltrim_colon_completions "${COMP_WORDS[COMP_CWORD]}" 2>/dev/null
        return 0
    fi
    _flotilla "$@"
}
complete -F _flotilla_names -o bashdefault -o default flotilla
"#;

/// The script is a function when it is loaded from `fpath`, and a file when it is sourced.
const ZSH: &str = r#"
_flotilla_names() {
    local -a names
    names=(${(f)"$(${words[1]} __complete -- "${(@)words[2,CURRENT]}" 2>/dev/null)"})
    if (( $#names )); then
        compadd -a names
        return
    fi
    _flotilla_verbs "$@"
}

if [ "$funcstack[1]" = "_flotilla" ]; then
    _flotilla_names "$@"
else
    compdef _flotilla_names flotilla
fi
"#;

const FISH: &str = r#"
function __flotilla_names
    set -l words (commandline -opc) (commandline -ct)
    command $words[1] __complete -- $words[2..-1] 2>/dev/null
end
complete -c flotilla -n 'count (__flotilla_names) >/dev/null' -f -a '(__flotilla_names)'
"#;

pub(crate) fn run(args: &Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.dialect, &mut Cli::command(), "flotilla", &mut script);
    let script = String::from_utf8_lossy(&script);
    let full_script = match args.dialect {
        Dialect::Bash => format!("{script}{BASH}"),
        Dialect::Zsh => patch_zsh_script(&script),
        Dialect::Fish => format!("{script}{FISH}"),
        _ => script.into_owned(),
    };
    globals.output.print(&full_script)?;
    Ok(Exit::Done)
}

/// Takes the place of the end of clap's script, which calls its function: that has another name here.
fn patch_zsh_script(script: &str) -> String {
    let functions = script.split("\nif [ \"$funcstack[1]\"").next().unwrap_or(script);
    let renamed = functions.replacen("\n_flotilla() {", "\n_flotilla_verbs() {", 1);
    format!("{renamed}\n{ZSH}")
}
