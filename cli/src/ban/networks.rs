//! Reads the addresses and networks of `ban add` and `ban remove` from the arguments and a file.

use std::{
    fs,
    io::{self, Read as _},
    net::IpAddr,
    path::Path,
};

use ipnet::IpNet;

use crate::{exit::Failure, humanize::printable};

/// Returns the IP networks to ban or unban, from the command-line `arguments` and from `file`. Fails if one is invalid,
/// or if neither source is given.
pub(super) fn collect(mut arguments: Vec<String>, file: Option<&Path>) -> Result<Vec<String>, Failure> {
    arguments.iter().try_for_each(|argument| check(argument)).map_err(Failure::usage)?;
    if let Some(file) = file {
        let mut bytes = Vec::new();
        let read =
            if file == "-" { io::stdin().read_to_end(&mut bytes).map(|_| bytes) } else { fs::read(file) };
        let bytes =
            read.map_err(|error| Failure::usage(format!("failed to read {}: {error}", file.display())))?;
        // Addresses are ASCII, and comments may have any encoding.
        let text =
            flotilla_spec::decode_text(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into());
        arguments.extend(
            parse_list(&text).map_err(|error| Failure::usage(format!("{}:{error}", file.display())))?,
        );
    }
    if arguments.is_empty() && file.is_none() {
        return Err(Failure::usage("no address or network was given")
            .help("name them as arguments, or in a file with -f"));
    }
    Ok(arguments)
}

/// Parses a list of IP networks for a client ban command, one per line. An error message starts with the line number.
fn parse_list(text: &str) -> Result<Vec<String>, String> {
    let lines = text.lines().flat_map(|line| line.split('\r'));
    let entries = lines.map(|line| line.split(['#', ';']).next().unwrap_or_default().trim()).zip(1..);
    let parse = |(entry, line): (&str, usize)| {
        check(entry).map(|()| entry.to_owned()).map_err(|error| format!("{line}: {error}"))
    };
    entries.filter(|(entry, _)| !entry.is_empty()).map(parse).collect()
}

fn check(text: &str) -> Result<(), String> {
    if text.parse::<IpNet>().is_ok() || text.parse::<IpAddr>().is_ok() {
        return Ok(());
    }
    let text: String = text.replace('\t', " ").chars().take(60).collect();
    Err(format!("`{}` is not an IP address or a network such as 192.0.2.0/24", printable(&text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_may_have_comments_and_an_error_names_its_line() {
        let list = "# blocklist\r\n192.0.2.0/24 ; SBL1\r\n\n  2001:db8::1 # scanner\n";
        assert_eq!(parse_list(list).unwrap(), ["192.0.2.0/24", "2001:db8::1"]);
        assert_eq!(parse_list(&list.replace("\r\n", "\n").replace('\n', "\r")), parse_list(list));
        let error = parse_list(&format!("{list}192.0.2.1 192.0.2.2")).unwrap_err();
        assert!(error.starts_with("5: `192.0.2.1 192.0.2.2` is not"), "{error}");
    }

    #[test]
    fn a_comment_may_be_in_latin_1() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, b"192.0.2.1 # caf\xe9\n").unwrap();
        assert_eq!(collect(Vec::new(), Some(file.path())).ok().unwrap(), ["192.0.2.1"]);
    }
}
