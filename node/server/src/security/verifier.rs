//! Verifies client certificates with webpki, and explains refusals.
//!
//! Unlike the default verifier of rustls, and like etcd, it accepts `anyExtendedKeyUsage` and a
//! certificate that is itself in the CA file, and lets only valid CAs in that file issue others.

use std::sync::Arc;

use anyhow::{Context, anyhow, ensure};
use arc_swap::ArcSwap;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DistinguishedName, Error, OtherError};

use crate::security::certificates::{CLIENT_AUTH, ClientCertificate, parse, verify_path};
use crate::security::defects::{Defect, Purpose, defects};
use crate::security::revocation::{CertificateId, Revocations};

/// Anyone can present a certificate, so only this much of a name is logged.
const NAME_CHARS_MAX: usize = 128;

#[derive(Debug)]
pub(super) struct ClientVerifier {
    /// The certificates in the CA file.
    trusted: Vec<CertificateDer<'static>>,
    subjects: Vec<DistinguishedName>,
    revocations: Arc<ArcSwap<Revocations>>,
}

impl ClientVerifier {
    pub(super) fn new(
        trusted: Vec<CertificateDer<'static>>,
        revocations: Arc<ArcSwap<Revocations>>,
    ) -> anyhow::Result<Self> {
        let subjects = trusted.iter().map(|it| Ok(parse(it)?.subject().as_raw().to_vec().into()));
        Ok(Self { subjects: subjects.collect::<anyhow::Result<_>>()?, trusted, revocations })
    }

    /// Verifies the certificates that a client presents. The error names the reason and the remedy.
    pub(super) fn verify(&self, chain: &[CertificateDer<'_>]) -> anyhow::Result<()> {
        let (leaf, intermediates) = chain.split_first().context("there is no certificate")?;
        let subject = parse(leaf)?.subject().to_string();
        let refuse = |reason: &str| anyhow!("{subject:.NAME_CHARS_MAX$}: {reason}");
        let is_trusted = self.trusted.contains(leaf);
        let mut found = defects(leaf, Purpose::Client)?;
        found.retain(|defect| !(is_trusted && *defect == Defect::Authority));
        ensure!(found.is_empty(), refuse(&Purpose::Client.explain(&found)));
        if !is_trusted {
            // A client can omit an intermediate that is in the CA file.
            let revocations = self.revocations.load();
            let mut issuers = self.trusted.clone();
            issuers.retain(|der| {
                !parse(der)
                    .and_then(|it| CertificateId::of(&it))
                    .is_ok_and(|id| revocations.contains(&id))
            });
            verify_path(leaf, intermediates, &issuers, CLIENT_AUTH)
                .map_err(|error| refuse(&Purpose::Client.explain(&[error.into()])))?;
        }
        ClientCertificate::new(chain, &self.revocations)?.check().map_err(refuse)
    }
}

impl ClientCertVerifier for ClientVerifier {
    /// A client without a certificate may still authenticate with a token.
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(&[std::slice::from_ref(leaf), intermediates].concat()).map_err(|error| {
            CertificateError::Other(OtherError(error.into_boxed_dyn_error().into()))
        })?;
        Ok(ClientCertVerified::assertion())
    }

    hearthdb_api::signature_methods!();
}
