//! The functions of cudarc's NCCL bindings that are in use.
//!
//! cudarc looks a function up when it is first called, and panics if the library lacks it. All
//! calls therefore go through one table, whose symbols are checked beforehand. Tests fill the table
//! with a fake.

use std::ffi::{c_char, c_int, c_void};

use cudarc::nccl::sys::{
    self, cudaStream_t, ncclComm_t, ncclConfig_t, ncclDataType_t, ncclResult_t, ncclUniqueId,
};

macro_rules! calls {
    ($($field:ident = $function:ident($($argument:ty),*) -> $result:ty;)*) => {
        #[derive(Clone, Copy)]
        pub(super) struct Calls {
            $(pub $field: unsafe fn($($argument),*) -> $result,)*
        }

        pub(super) const CUDARC: Calls = Calls { $($field: sys::$function,)* };
        /// What libnccl must export for [`CUDARC`].
        pub(super) const SYMBOLS: &[&str] = &[$(stringify!($function),)*];
    };
}

calls! {
    get_version = ncclGetVersion(*mut c_int) -> ncclResult_t;
    get_unique_id = ncclGetUniqueId(*mut ncclUniqueId) -> ncclResult_t;
    comm_init_rank_config = ncclCommInitRankConfig(
        *mut ncclComm_t, c_int, ncclUniqueId, c_int, *mut ncclConfig_t
    ) -> ncclResult_t;
    comm_get_async_error = ncclCommGetAsyncError(ncclComm_t, *mut ncclResult_t) -> ncclResult_t;
    comm_finalize = ncclCommFinalize(ncclComm_t) -> ncclResult_t;
    comm_destroy = ncclCommDestroy(ncclComm_t) -> ncclResult_t;
    comm_abort = ncclCommAbort(ncclComm_t) -> ncclResult_t;
    get_error_string = ncclGetErrorString(ncclResult_t) -> *const c_char;
    get_last_error = ncclGetLastError(ncclComm_t) -> *const c_char;
    group_start = ncclGroupStart() -> ncclResult_t;
    group_end = ncclGroupEnd() -> ncclResult_t;
    send = ncclSend(
        *const c_void, usize, ncclDataType_t, c_int, ncclComm_t, cudaStream_t
    ) -> ncclResult_t;
    receive = ncclRecv(
        *mut c_void, usize, ncclDataType_t, c_int, ncclComm_t, cudaStream_t
    ) -> ncclResult_t;
}
