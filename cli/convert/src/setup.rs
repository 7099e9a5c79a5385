//! The commands that give a cluster the certificates and secrets of the converted specs.

use std::fmt;

use crate::source::one_line;

/// Displayed as a line for a POSIX shell.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Command {
    /// `key` is `None` if the key is in the certificate's file.
    CertImport {
        name: String,
        cert: String,
        key: Option<String>,
    },
    SecretPut {
        name: String,
        file: String,
    },
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CertImport { name, cert, key } => {
                write!(f, "flotilla cert import {} --cert {}", quote(name), path(cert))?;
                key.iter().try_for_each(|key| write!(f, " --key {}", path(key)))
            }
            Self::SecretPut { name, file } => {
                write!(f, "flotilla secret put {} -f {}", quote(name), path(file))
            }
        }
    }
}

/// Quotes a path so that it is read neither as an option nor as standard input.
fn path(path: &str) -> String {
    if path.starts_with('-') { quote(&format!("./{path}")) } else { quote(path) }
}

fn quote(word: &str) -> String {
    let is_plain =
        !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "/._-+:@".contains(c));
    if is_plain { word.to_owned() } else { format!("'{}'", one_line(word).replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_stays_one_word_of_the_shell() {
        for (file, expected) in [
            ("/etc/users", "/etc/users"),
            ("my users", "'my users'"),
            ("$(id)'\n", r"'$(id)'\'' '"),
            ("-", "./-"),
        ] {
            let command = Command::SecretPut { name: "users".to_owned(), file: file.to_owned() };
            assert_eq!(command.to_string(), format!("flotilla secret put users -f {expected}"));
        }
    }
}
