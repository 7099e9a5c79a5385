//! Reads the addresses and networks of `ban add` and `ban remove` from the arguments and a file.

use std::{net::IpAddr, path::Path};

use ipnet::IpNet;

use crate::{exit::Failure, humanize::printable, list_file};

/// Returns the IP networks to ban or unban, from the command-line `arguments` and from `file`. Fails if one is invalid,
/// or if neither source is given.
pub(super) fn collect(mut arguments: Vec<String>, file: Option<&Path>) -> Result<Vec<String>, Failure> {
    arguments.iter().try_for_each(|argument| parse(argument).map(drop)).map_err(Failure::usage)?;
    if let Some(file) = file {
        arguments.extend(list_file::read(file, parse)?);
    }
    if arguments.is_empty() && file.is_none() {
        return Err(Failure::usage("no address or network was given")
            .help("name them as arguments, or in a file with -f"));
    }
    Ok(arguments)
}

fn parse(text: &str) -> Result<String, String> {
    if text.parse::<IpNet>().is_ok() || text.parse::<IpAddr>().is_ok() {
        return Ok(text.to_owned());
    }
    let text: String = text.replace('\t', " ").chars().take(60).collect();
    Err(format!("`{}` is not an IP address or a network such as 192.0.2.0/24", printable(&text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_list(text: &str) -> Result<Vec<String>, String> {
        list_file::entries(text, parse)
    }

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
        std::fs::write(&file, b"192.0.2.1 # caf\xe9\n").unwrap();
        assert_eq!(collect(Vec::new(), Some(file.path())).ok().unwrap(), ["192.0.2.1"]);
    }
}
