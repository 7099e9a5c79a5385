//! Media types by file extension. Pure.

use std::{collections::BTreeMap, path::Path};

pub(super) const UNKNOWN: &str = "application/octet-stream";
pub(super) const HTML: &str = "text/html; charset=utf-8";

pub(super) fn of<'a>(path: &Path, own: &'a BTreeMap<String, String>) -> Option<&'a str> {
    let extension = path.extension()?.to_str()?;
    let declared = own.iter().find(|(known, _)| known.eq_ignore_ascii_case(extension));
    declared.map(|(_, media_type)| media_type.as_str()).or_else(|| built_in(&extension.to_ascii_lowercase()))
}

fn built_in(extension: &str) -> Option<&'static str> {
    Some(match extension {
        "html" | "htm" => HTML,
        "css" => "text/css; charset=utf-8",
        "js" | "mjs" | "cjs" => "text/javascript; charset=utf-8",
        "txt" => "text/plain; charset=utf-8",
        "md" => "text/markdown; charset=utf-8",
        "csv" => "text/csv; charset=utf-8",
        "ics" => "text/calendar; charset=utf-8",
        "vtt" => "text/vtt; charset=utf-8",
        "json" | "map" => "application/json",
        "webmanifest" => "application/manifest+json",
        "wasm" => "application/wasm",
        "xml" | "xsl" => "application/xml",
        "xhtml" => "application/xhtml+xml",
        "atom" => "application/atom+xml",
        "rss" => "application/rss+xml",
        "yaml" | "yml" => "application/yaml",
        "apng" => "image/apng",
        "avif" => "image/avif",
        "bmp" => "image/bmp",
        "gif" => "image/gif",
        "heic" => "image/heic",
        "ico" => "image/x-icon",
        "jpg" | "jpeg" => "image/jpeg",
        "jxl" => "image/jxl",
        "png" => "image/png",
        "svg" => "image/svg+xml",
        "tif" | "tiff" => "image/tiff",
        "webp" => "image/webp",
        "eot" => "application/vnd.ms-fontobject",
        "otf" => "font/otf",
        "ttf" => "font/ttf",
        "woff" => "font/woff",
        "woff2" => "font/woff2",
        "aac" => "audio/aac",
        "flac" => "audio/flac",
        "m4a" => "audio/mp4",
        "mp3" => "audio/mpeg",
        "oga" | "ogg" | "opus" => "audio/ogg",
        "wav" => "audio/wav",
        "m3u8" => "application/vnd.apple.mpegurl",
        "mpd" => "application/dash+xml",
        "mkv" => "video/matroska",
        "mov" => "video/quicktime",
        "mp4" | "m4v" | "m4s" => "video/mp4",
        "ogv" => "video/ogg",
        "ts" => "video/mp2t",
        "webm" => "video/webm",
        "glb" => "model/gltf-binary",
        "gltf" => "model/gltf+json",
        "avi" => "video/x-msvideo",
        "doc" => "application/msword",
        "ppt" => "application/vnd.ms-powerpoint",
        "xls" => "application/vnd.ms-excel",
        "rtf" => "application/rtf",
        "7z" => "application/x-7z-compressed",
        "epub" => "application/epub+zip",
        "pdf" => "application/pdf",
        "docx" => "application/vnd.openxmlformats-officedocument.wordprocessingml.document",
        "pptx" => "application/vnd.openxmlformats-officedocument.presentationml.presentation",
        "xlsx" => "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet",
        "apk" => "application/vnd.android.package-archive",
        "gz" | "tgz" => "application/gzip",
        "jar" => "application/java-archive",
        "tar" => "application/x-tar",
        "zip" => "application/zip",
        "zst" => "application/zstd",
        "bin" | "br" | "bz2" | "deb" | "dmg" | "exe" | "iso" | "msi" | "rpm" | "xz" => UNKNOWN,
        _ => return None,
    })
}
