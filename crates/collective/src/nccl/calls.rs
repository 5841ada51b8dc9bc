//! The functions of NCCL that are in use, with the types of cudarc's bindings. Tests fill the table
//! with a fake.

use std::ffi::{c_char, c_int, c_void};

use cudarc::nccl::sys::{
    cudaStream_t, ncclComm_t, ncclConfig_t, ncclDataType_t, ncclResult_t, ncclUniqueId,
};
use neuroshard_kernels::backend::dynamic_library::library_calls;

library_calls! {
    pub(super) struct Calls in libloading::Library;
    get_version = "ncclGetVersion": fn(*mut c_int) -> ncclResult_t;
    get_unique_id = "ncclGetUniqueId": fn(*mut ncclUniqueId) -> ncclResult_t;
    comm_init_rank_config = "ncclCommInitRankConfig":
        fn(*mut ncclComm_t, c_int, ncclUniqueId, c_int, *mut ncclConfig_t) -> ncclResult_t;
    comm_get_async_error = "ncclCommGetAsyncError":
        fn(ncclComm_t, *mut ncclResult_t) -> ncclResult_t;
    comm_finalize = "ncclCommFinalize": fn(ncclComm_t) -> ncclResult_t;
    comm_destroy = "ncclCommDestroy": fn(ncclComm_t) -> ncclResult_t;
    comm_abort = "ncclCommAbort": fn(ncclComm_t) -> ncclResult_t;
    get_error_string = "ncclGetErrorString": fn(ncclResult_t) -> *const c_char;
    get_last_error = "ncclGetLastError": fn(ncclComm_t) -> *const c_char;
    group_start = "ncclGroupStart": fn() -> ncclResult_t;
    group_end = "ncclGroupEnd": fn() -> ncclResult_t;
    send = "ncclSend":
        fn(*const c_void, usize, ncclDataType_t, c_int, ncclComm_t, cudaStream_t) -> ncclResult_t;
    receive = "ncclRecv":
        fn(*mut c_void, usize, ncclDataType_t, c_int, ncclComm_t, cudaStream_t) -> ncclResult_t;
}
