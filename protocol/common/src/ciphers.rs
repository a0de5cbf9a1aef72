//! Orders the TLS cipher suites by their speed on this CPU. Without AES instructions, as on a Raspberry Pi 4, ChaCha20
//! is several times faster than AES-GCM.

use rustls::CipherSuite::{
    TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256, TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    TLS13_CHACHA20_POLY1305_SHA256,
};
use rustls::NamedGroup;
use rustls::crypto::CryptoProvider;

/// The cipher that is faster on a CPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PreferredCipher {
    /// AES-GCM, for CPUs with AES instructions.
    Aes,
    /// ChaCha20-Poly1305, for all other CPUs.
    ChaCha20,
}

impl PreferredCipher {
    /// Returns the faster cipher for this machine.
    pub fn detect() -> Self {
        // The `ring` library uses AES instructions only on these architectures.
        #[cfg(any(target_arch = "x86_64", target_arch = "x86"))]
        let has_aes = is_x86_feature_detected!("aes") && is_x86_feature_detected!("pclmulqdq");
        #[cfg(target_arch = "aarch64")]
        let has_aes = std::arch::is_aarch64_feature_detected!("aes");
        #[cfg(not(any(target_arch = "x86_64", target_arch = "x86", target_arch = "aarch64")))]
        let has_aes = false;
        if has_aes { Self::Aes } else { Self::ChaCha20 }
    }

    /// Returns a provider that supports all cipher suites, and lists those with this cipher first.
    pub fn crypto_provider(self) -> CryptoProvider {
        let chacha_suites = [
            TLS13_CHACHA20_POLY1305_SHA256,
            TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
            TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
        ];
        #[expect(deprecated, reason = "ring lacks post-quantum key exchange, but aws-lc is a much larger C library")]
        let mut provider = rustls::crypto::ring::default_provider();
        // rustls prefers P-384, which takes many times the CPU time, and a further round trip if a server lacks it.
        provider.kx_groups.sort_by_key(|group| group.name() != NamedGroup::X25519);
        if self == Self::ChaCha20 {
            provider.cipher_suites.sort_by_key(|suite| !chacha_suites.contains(&suite.suite()));
        }
        provider
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshake_offers_x25519_first() {
        assert_eq!(PreferredCipher::Aes.crypto_provider().kx_groups[0].name(), NamedGroup::X25519);
    }

    #[test]
    fn preferred_cipher_comes_first_in_each_tls_version_and_no_suite_is_lost() {
        for (cipher, name) in [(PreferredCipher::Aes, "_AES_"), (PreferredCipher::ChaCha20, "_CHACHA20_")] {
            let suites = cipher.crypto_provider().cipher_suites;
            assert_eq!(suites.len(), rustls::crypto::ring::DEFAULT_CIPHER_SUITES.len());
            for version in rustls::ALL_VERSIONS {
                let first = suites.iter().find(|suite| suite.version() == *version).unwrap();
                assert!(format!("{first:?}").contains(name), "{first:?}");
            }
        }
    }
}
