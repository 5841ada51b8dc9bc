//! The bytes of GGUF: metadata, tensor descriptions and number formats. All are little-endian.

use half::{bf16, f16};

/// The number format of the matrices in a GGUF file. The values are ggml's type codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GgufDtype {
    /// Unchanged.
    F32 = 0,
    /// Rounded to the nearest f16, ties to even.
    F16 = 1,
    /// Blocks of 32 weights: an f16 scale, and 32 signed bytes.
    Q8_0 = 8,
    /// Rounded to the nearest bf16, ties to even.
    Bf16 = 30,
}

impl GgufDtype {
    /// The value of `general.file_type`.
    pub(super) fn file_type(self) -> u32 {
        match self {
            Self::F32 => 0,
            Self::F16 => 1,
            Self::Q8_0 => 7,
            Self::Bf16 => 32,
        }
    }

    /// Appends whole blocks of `values`. Fails with the first that has no finite encoding.
    pub(super) fn encode(self, values: &[f32], bytes: &mut Vec<u8>) -> Result<(), f32> {
        let largest = match self {
            Self::F32 => f32::INFINITY,
            Self::F16 => f16::MAX.to_f32(),
            Self::Q8_0 => f16::MAX.to_f32() * 127.0,
            Self::Bf16 => bf16::MAX.to_f32(),
        };
        if let Some(&value) = values.iter().find(|x| x.is_nan() || x.abs() > largest) {
            return Err(value);
        }
        match self {
            Self::F32 => bytes.extend(values.iter().flat_map(|x| x.to_le_bytes())),
            Self::F16 => bytes.extend(values.iter().flat_map(|&x| f16::from_f32(x).to_le_bytes())),
            Self::Bf16 => {
                bytes.extend(values.iter().flat_map(|&x| bf16::from_f32(x).to_le_bytes()))
            }
            Self::Q8_0 => {
                for block in values.chunks(Q8_BLOCK) {
                    let scale = block.iter().fold(0.0, |most: f32, x| most.max(x.abs())) / 127.0;
                    let inverse = if scale == 0.0 { 0.0 } else { scale.recip() };
                    bytes.extend(f16::from_f32(scale).to_le_bytes());
                    bytes.extend(block.iter().map(|x| (x * inverse).round() as i8 as u8));
                }
            }
        }
        Ok(())
    }
}

/// A tensor's entry in the header.
#[derive(Debug)]
pub(super) struct TensorInfo {
    pub name: String,
    /// Outermost dimension first; GGUF stores the reverse.
    pub shape: Vec<usize>,
    pub dtype: GgufDtype,
}

impl TensorInfo {
    /// Vectors stay f32, as llama.cpp requires. Rows that are not whole blocks fall back to f16.
    pub fn new(name: String, shape: &[usize], wanted: GgufDtype) -> Self {
        let dtype = match (shape, wanted) {
            ([_], _) => GgufDtype::F32,
            ([_, columns], GgufDtype::Q8_0) if !columns.is_multiple_of(Q8_BLOCK) => GgufDtype::F16,
            _ => wanted,
        };
        Self { name, shape: shape.to_vec(), dtype }
    }

    pub fn size_bytes(&self) -> usize {
        let elements: usize = self.shape.iter().product();
        match self.dtype {
            GgufDtype::F32 => 4 * elements,
            GgufDtype::F16 | GgufDtype::Bf16 => 2 * elements,
            GgufDtype::Q8_0 => elements / Q8_BLOCK * (2 + Q8_BLOCK),
        }
    }
}

/// Encoded key-value pairs.
#[derive(Debug, Default)]
pub(super) struct Metadata {
    count: u64,
    bytes: Vec<u8>,
}

impl Metadata {
    pub fn add<T: MetadataValue>(&mut self, key: &str, value: T) {
        self.count += 1;
        key.append(&mut self.bytes);
        T::TYPE.append(&mut self.bytes);
        value.append(&mut self.bytes);
    }

    /// Everything before the data of `tensors`, which follow in this order, each aligned.
    pub fn header(&self, tensors: &[TensorInfo]) -> Vec<u8> {
        let mut bytes = b"GGUF".to_vec();
        VERSION.append(&mut bytes);
        bytes.extend([tensors.len() as u64, self.count].into_iter().flat_map(u64::to_le_bytes));
        bytes.extend(&self.bytes);
        let mut offset = 0u64;
        for tensor in tensors {
            tensor.name.as_str().append(&mut bytes);
            (tensor.shape.len() as u32).append(&mut bytes);
            bytes.extend(tensor.shape.iter().rev().flat_map(|&n| (n as u64).to_le_bytes()));
            (tensor.dtype as u32).append(&mut bytes);
            bytes.extend(offset.to_le_bytes());
            offset += tensor.size_bytes().next_multiple_of(ALIGNMENT) as u64;
        }
        bytes.resize(bytes.len().next_multiple_of(ALIGNMENT), 0);
        bytes
    }
}

/// A type that metadata can have.
pub(super) trait MetadataValue {
    /// Its code.
    const TYPE: u32;
    fn append(self, bytes: &mut Vec<u8>);
}

macro_rules! metadata_values {
    ($($type:ty = $code:literal, |$value:ident| $bytes:expr;)*) => {$(
        impl MetadataValue for $type {
            const TYPE: u32 = $code;
            fn append(self, bytes: &mut Vec<u8>) {
                let $value = self;
                bytes.extend($bytes);
            }
        }
    )*};
}

metadata_values! {
    u32 = 4, |x| x.to_le_bytes();
    i32 = 5, |x| x.to_le_bytes();
    f32 = 6, |x| x.to_le_bytes();
    bool = 7, |x| [u8::from(x)];
    &str = 8, |x| (x.len() as u64).to_le_bytes().into_iter().chain(x.bytes());
}

impl<T: MetadataValue> MetadataValue for Vec<T> {
    const TYPE: u32 = 9;
    fn append(self, bytes: &mut Vec<u8>) {
        T::TYPE.append(bytes);
        bytes.extend((self.len() as u64).to_le_bytes());
        self.into_iter().for_each(|item| item.append(bytes));
    }
}

/// GGUF's default, in bytes.
pub(super) const ALIGNMENT: usize = 32;
const VERSION: u32 = 3;
const Q8_BLOCK: usize = 32;
