//! The 12c password verifier, from the server's side: both ends prove that they know the password, and neither sends it
//! in plain text.

use aes::cipher::block_padding::NoPadding;
use aes::cipher::{BlockModeDecrypt, BlockModeEncrypt, KeyIvInit};
use sha2::{Digest, Sha512};

/// Identifies a 12c verifier in the reply to the first login message.
pub(crate) const VERIFIER_12C: u64 = 0x4815;
/// Identifies an 11g verifier.
pub(crate) const VERIFIER_11G: u64 = 0x1B25;
/// The number of PBKDF2 iterations for the verifier. A real server uses 4096; this one uses fewer because tests log in
/// often.
pub(crate) const ITERATIONS: u32 = 128;
/// The number of PBKDF2 iterations for the shared key of one login.
pub(crate) const SESSION_ITERATIONS: u32 = 3;
const BLOCK_SIZE: usize = 16;

/// The stored form of a password.
pub(crate) struct Verifier {
    pub(crate) salt: [u8; 16],
    hash: [u8; 32],
}

impl Verifier {
    pub(crate) fn new(password: &str) -> Self {
        let salt = random();
        let mut salted = salt.to_vec();
        salted.extend_from_slice(b"AUTH_PBKDF2_SPEEDY_KEY");
        let mut key = [0; 64];
        pbkdf2::pbkdf2_hmac::<Sha512>(password.as_bytes(), &salted, ITERATIONS, &mut key);
        let digest = Sha512::new().chain_update(key).chain_update(salt).finalize();
        let mut hash = [0; 32];
        hash.copy_from_slice(&digest[..32]);
        Self { salt, hash }
    }

    /// Returns a verifier that matches no password.
    pub(crate) fn decoy() -> Self {
        Self { salt: random(), hash: random() }
    }

    /// Creates the server's challenge for a login.
    pub(crate) fn challenge(&self) -> Challenge {
        let half = random::<32>();
        Challenge { half, encrypted_half: encrypt(&self.hash, &half), salt: random() }
    }

    /// Derives the shared key from two halves: the server's, which is in `challenge`, and the client's, which is
    /// encrypted. Both sides get the same key only if the client used the right password.
    pub(crate) fn shared_key(&self, challenge: &Challenge, client_half: &[u8]) -> Option<[u8; 32]> {
        let half = decrypt(&self.hash, client_half).filter(|half| half.len() == 32)?;
        let material = hex(&[half.as_slice(), challenge.half.as_slice()].concat());
        let mut key = [0; 32];
        pbkdf2::pbkdf2_hmac::<Sha512>(material.as_bytes(), &challenge.salt, SESSION_ITERATIONS, &mut key);
        Some(key)
    }
}

pub(crate) struct Challenge {
    half: [u8; 32],
    /// The server's half of the shared key, encrypted.
    pub(crate) encrypted_half: Vec<u8>,
    pub(crate) salt: [u8; 16],
}

/// Decrypts the client's password. The plaintext is one random block, then the password, then padding.
pub(crate) fn decrypt_password(key: &[u8; 32], ciphertext: &[u8]) -> Option<Vec<u8>> {
    let mut plaintext = decrypt(key, ciphertext)?;
    let padding = usize::from(*plaintext.last()?);
    if !(1..=BLOCK_SIZE).contains(&padding) || plaintext.len() < BLOCK_SIZE + padding {
        return None;
    }
    plaintext.truncate(plaintext.len() - padding);
    plaintext.drain(..BLOCK_SIZE);
    Some(plaintext)
}

/// Builds the server's proof that it knows the password.
pub(crate) fn proof(key: &[u8; 32]) -> Vec<u8> {
    let mut plaintext = random::<BLOCK_SIZE>().to_vec();
    plaintext.extend_from_slice(b"SERVER_TO_CLIENT");
    plaintext.extend_from_slice(&[BLOCK_SIZE as u8; BLOCK_SIZE]);
    encrypt(key, &plaintext)
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02X}")).collect()
}

pub(crate) fn unhex(text: &str) -> Option<Vec<u8>> {
    let digit = |digit: u8| char::from(digit).to_digit(16).map(|value| value as u8);
    let (pairs, rest) = text.as_bytes().as_chunks::<2>();
    rest.is_empty().then_some(())?;
    pairs.iter().map(|[high, low]| Some(digit(*high)? << 4 | digit(*low)?)).collect()
}

fn random<const COUNT: usize>() -> [u8; COUNT] {
    let mut bytes = [0; COUNT];
    getrandom::fill(&mut bytes).expect("the system should supply random numbers");
    bytes
}

fn encrypt(key: &[u8; 32], plaintext: &[u8]) -> Vec<u8> {
    let mut ciphertext = vec![0; plaintext.len()];
    cbc::Encryptor::<aes::Aes256>::new(key.into(), &[0; BLOCK_SIZE].into())
        .encrypt_padded_b2b::<NoPadding>(plaintext, &mut ciphertext)
        .expect("the plaintext should consist of whole blocks");
    ciphertext
}

fn decrypt(key: &[u8; 32], ciphertext: &[u8]) -> Option<Vec<u8>> {
    let mut plaintext = vec![0; ciphertext.len()];
    cbc::Decryptor::<aes::Aes256>::new(key.into(), &[0; BLOCK_SIZE].into())
        .decrypt_padded_b2b::<NoPadding>(ciphertext, &mut plaintext)
        .ok()?;
    Some(plaintext)
}
