//! The recovery key, which lets a new cluster decrypt the secrets and private keys in a backup.
//!
//! The cluster stores only the public key, an `age` recipient. Every backup contains the current data encryption key,
//! encrypted to that public key, so rotating the data key needs no further step. The private key never reaches a node:
//! the CLI decrypts the data key and sends only the data key, and the restore re-encrypts everything with the data key
//! of the new cluster.

use anyhow::Context as _;
use flotilla_api::backup::{BackupKey, age::Recipient};
use flotilla_raft_store::{Blob, Change, Fleet, Trust, TrustChange};
use tonic::{Code, Status};

use super::{Credentials, DataKey, ca, data_key};
use crate::{
    error::{ApiError, internal_error, status},
    host::clock,
};

/// Returns the public recovery key (an age recipient) that backups are encrypted to; `None` if none is set. Fails in a
/// cluster without mTLS.
pub fn recipient(fleet: &Fleet) -> Result<Option<&str>, Status> {
    Ok(require_secured(fleet)?.recovery_recipient.as_deref())
}

/// Builds the Raft command that sets the cluster's recovery key. This is the public key to which each backup encrypts
/// the key for the cluster's secrets.
pub fn set_recipient(fleet: &Fleet, text: &str) -> Result<Change, Status> {
    require_secured(fleet)?;
    // The error does not quote the text, which may be the private key.
    let invalid = || {
        let help = "`age-keygen -y KEYFILE` prints the recipient of a key; it starts with age1";
        status(Code::InvalidArgument, "the recovery key is not a valid age X25519 recipient", "E0530", help)
    };
    let recipient: Recipient = text.trim().parse().map_err(|_| invalid())?;
    // A point of low order parses, but would break every later backup.
    recipient.encrypt(&[]).map_err(|_| invalid())?;
    Ok(Change::Trust(TrustChange::SetRecoveryKey { recipient: recipient.to_string() }))
}

/// Encrypts the cluster's data key, which protects its secrets, for storage in a backup. The result is in the `age`
/// file format, encrypted to the public key `recipient`. It is valid only together with `body`, the encoded cluster
/// state in the same backup.
pub fn encrypt_data_key(
    credentials: &Credentials,
    fleet: &Fleet,
    recipient: &str,
    body: &[u8],
) -> anyhow::Result<Vec<u8>> {
    let recipient: Recipient = recipient.parse()?;
    let key = BackupKey::new(credentials.own_data_key(fleet)?.newest(), body);
    Ok(recipient.encrypt(&key.to_bytes())?)
}

fn require_secured(fleet: &Fleet) -> Result<&Trust, Status> {
    fleet.trust.as_deref().filter(|trust| !trust.is_open).ok_or_else(|| {
        let message =
            "this cluster is insecure (no mTLS), so it stores no keys and cannot use a recovery key";
        status(Code::FailedPrecondition, message, "E0530", "run `flotilla cluster secure` first")
    })
}

/// The data encryption keys that are available when a backup is restored: this cluster's and the backup's.
#[derive(Default)]
pub struct Keyring {
    /// The data encryption key of this cluster; `None` if the cluster has no mTLS.
    cluster: Option<DataKey>,
    /// The key with which the secrets in the backup being restored are encrypted. The backup stores this key encrypted
    /// to a recovery key; `None` if the user did not supply that recovery key.
    backup: Option<DataKey>,
}

impl Keyring {
    /// Collects the data encryption keys for restoring `backup`. `key` is the backup's decrypted key, if the caller has
    /// the recovery key.
    pub fn new(
        credentials: &Credentials,
        fleet: &Fleet,
        backup: &Fleet,
        key: Option<&BackupKey>,
    ) -> Result<Self, Status> {
        if key.is_none() && require_secured(fleet).is_err() {
            return Ok(Self::default());
        }
        require_secured(fleet)?;
        let identity = credentials.require_identity()?;
        let cluster = data_key(fleet, &identity).map_err(internal_error)?;
        let former = backup.trust.as_ref().map_or(&[][..], |trust| &trust.former_keys);
        let backup = key.map(|key| DataKey::with_former(key.data_key(), former)).transpose();
        let backup = backup.map_err(|_| ApiError::InvalidBackup("does not match its data key".to_owned()))?;
        Ok(Self { cluster: Some(cluster), backup })
    }

    pub fn has_backup_key(&self) -> bool {
        self.backup.is_some()
    }

    /// Whether this cluster wrote the backup, possibly under another id before a `cluster recover`.
    pub fn is_same_cluster(&self, backup: &Trust) -> bool {
        let decrypts = |key: &DataKey| backup.authorities.iter().any(|ca| key.open(&ca.key).is_ok());
        self.cluster.as_ref().is_some_and(decrypts)
    }

    /// Decrypts an encrypted value from a backup that is being restored, such as a secret, and re-encrypts it with this
    /// cluster's data encryption key; `None` if it cannot be decrypted.
    pub fn reseal(&self, sealed: &Blob) -> Option<Blob> {
        Some(self.cluster.as_ref()?.seal(&self.open(sealed)?))
    }

    /// Whether two encrypted values can both be decrypted and have different plaintexts.
    pub fn differ(&self, one: &Blob, other: &Blob) -> bool {
        one != other && self.open(one).zip(self.open(other)).is_some_and(|(one, other)| one != other)
    }

    /// Returns a certificate chain for use after a backup is restored into a new cluster. The old cluster's clients
    /// trust only the old CAs, and need this chain to verify the new cluster's nodes. The first certificate is the new
    /// cluster's CA, cross-signed by the newest CA in the backup.
    pub fn cross_sign(&self, current: &Trust, backup: &Trust) -> anyhow::Result<Vec<Blob>> {
        let keys = self.cluster.as_ref().zip(self.backup.as_ref());
        let (cluster_key, backup_key) = keys.context("the recovery key is missing")?;
        let newest = current.authorities.last().context("the cluster has no CA")?;
        let signer = ca::Signer::of(backup, backup_key)?;
        let mut chain = vec![ca::cross_sign(newest, cluster_key, &signer, clock::now())?];
        // Tokens pin a CA certificate, and the cross certificates serve clients that missed a CA rotation.
        let backup_cas = backup.authorities.iter().rev().flat_map(|ca| [&ca.certificate, &ca.cross]);
        chain.extend(backup_cas.filter(|certificate| !certificate.is_empty()).cloned());
        Ok(chain)
    }

    fn open(&self, sealed: &Blob) -> Option<Vec<u8>> {
        self.cluster.iter().chain(&self.backup).find_map(|key| key.open(sealed).ok())
    }
}
