//! Parses files that hold a join or access token, tolerating the encodings and trailing newlines that editors and
//! shells produce.

use anyhow::anyhow;
use flotilla_api::Token;
use flotilla_spec::decode_text;

/// Parses the content of a token file, which may have a byte order mark, be UTF-16, and end with a newline.
pub fn parse(bytes: &[u8]) -> anyhow::Result<Token> {
    let text = decode_text(bytes).map_err(|diagnostic| anyhow!(diagnostic.message))?;
    Ok(text.parse()?)
}
