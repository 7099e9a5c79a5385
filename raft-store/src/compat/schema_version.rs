//! The format levels as version 0.4 offered them, in an enum that cannot grow.

use crate::{FIELD_LEVELS, Fleet, FormatLevel};

/// A [`FormatLevel`] up to that of version 0.4. Later levels count as [`Self::NEWEST`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SchemaVersion {
    V0_1 = 1,
    V0_2 = 2,
    V0_3 = 3,
}

/// The entries of [`FIELD_LEVELS`] up to version 0.4.
pub const FIELDS: &[(&str, Option<&str>, SchemaVersion)] = &{
    let mut fields = [("", None, SchemaVersion::V0_1); 65];
    let mut index = 0;
    while index < fields.len() {
        let (path, value, level) = FIELD_LEVELS[index];
        fields[index] = (path, value, SchemaVersion::at_most(level));
        index += 1;
    }
    fields
};

impl SchemaVersion {
    pub const NEWEST: Self = Self::V0_3;
    pub const PREVIOUS_RELEASE: &str = FormatLevel::PREVIOUS_RELEASE;

    /// See [`FormatLevel::of`].
    pub fn of(version: &str) -> Self {
        Self::at_most(FormatLevel::of(version))
    }

    const fn at_most(level: FormatLevel) -> Self {
        match level as u32 {
            1 => Self::V0_1,
            2 => Self::V0_2,
            _ => Self::V0_3,
        }
    }
}

impl From<SchemaVersion> for u32 {
    fn from(version: SchemaVersion) -> Self {
        version as Self
    }
}

impl Fleet {
    /// See [`Fleet::supported_level`].
    pub fn supported_schema_version(&self) -> SchemaVersion {
        SchemaVersion::at_most(self.supported_level())
    }
}
