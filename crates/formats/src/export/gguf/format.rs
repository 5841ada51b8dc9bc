//! The bytes of GGUF: metadata and tensor descriptions. Numbers are little-endian.

use crate::export::dtype::{ExportDtype, Q8_BLOCK};

/// ggml's code for a tensor of `dtype`, and the `general.file_type` of a model of such tensors.
pub(super) fn type_codes(dtype: ExportDtype) -> (u32, u32) {
    match dtype {
        ExportDtype::F32 => (0, 0),
        ExportDtype::F16 => (1, 1),
        ExportDtype::Q8_0 => (8, 7),
        ExportDtype::Bf16 => (30, 32),
    }
}

/// A tensor's entry in the header.
#[derive(Debug)]
pub(super) struct TensorInfo {
    pub name: String,
    /// Outermost dimension first; GGUF stores the reverse.
    pub shape: Vec<usize>,
    pub dtype: ExportDtype,
}

impl TensorInfo {
    /// Vectors stay f32, as llama.cpp requires. Rows that are not whole blocks fall back to f16.
    pub fn new(name: String, shape: &[usize], wanted: ExportDtype) -> Self {
        let dtype = match (shape, wanted) {
            ([_], _) => ExportDtype::F32,
            ([_, columns], ExportDtype::Q8_0) if !columns.is_multiple_of(Q8_BLOCK) => {
                ExportDtype::F16
            }
            _ => wanted,
        };
        Self { name, shape: shape.to_vec(), dtype }
    }

    pub fn size_bytes(&self) -> usize {
        let elements: usize = self.shape.iter().product();
        match self.dtype {
            ExportDtype::F32 => 4 * elements,
            ExportDtype::F16 | ExportDtype::Bf16 => 2 * elements,
            ExportDtype::Q8_0 => elements / Q8_BLOCK * (2 + Q8_BLOCK),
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
            type_codes(tensor.dtype).0.append(&mut bytes);
            bytes.extend(offset.to_le_bytes());
            offset += tensor.size_bytes().next_multiple_of(ALIGNMENT) as u64;
        }
        bytes.resize(bytes.len().next_multiple_of(ALIGNMENT), 0);
        bytes
    }
}

/// A type that metadata can have.
pub(super) trait MetadataValue {
    /// Its GGUF type code.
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
        for item in self {
            item.append(bytes);
        }
    }
}

/// GGUF's default, in bytes.
pub(super) const ALIGNMENT: usize = 32;
const VERSION: u32 = 3;
