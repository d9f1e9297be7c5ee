/* A stub CUDA driver with one device that does nothing. torch's CUDA build needs a driver even to create or
   differentiate fake tensors. scripts/rehearse_gpu.sh builds this as libcuda.so.1 and preloads it. */
#include <string.h>

#define DOES_NOTHING(name, arguments) \
  int name arguments { return 0; }

int cudaGetDeviceCount(int *count) { *count = 1; return 0; }
int cudaGetDevice(int *device) { *device = 0; return 0; }
int cudaStreamIsCapturing(void *stream, int *status) { *status = 0; return 0; }
int cudaStreamCreateWithPriority(void **stream, unsigned flags, int priority) { *stream = (void *)1; return 0; }
int cudaDriverGetVersion(int *version) { *version = 13000; return 0; }
int cudaRuntimeGetVersion(int *version) { *version = 13000; return 0; }
int cudaDeviceGetStreamPriorityRange(int *least, int *greatest) {
  if (least) *least = 0;
  if (greatest) *greatest = 0;
  return 0;
}
DOES_NOTHING(cudaSetDevice, (int device))
DOES_NOTHING(cudaGetLastError, (void))
DOES_NOTHING(cudaPeekAtLastError, (void))
DOES_NOTHING(cudaDeviceSynchronize, (void))
DOES_NOTHING(cudaStreamSynchronize, (void *stream))
DOES_NOTHING(cudaStreamQuery, (void *stream))
DOES_NOTHING(cudaStreamWaitEvent, (void *stream, void *event, unsigned flags))
DOES_NOTHING(cudaEventCreateWithFlags, (void **event, unsigned flags))
DOES_NOTHING(cudaEventRecord, (void *event, void *stream))
DOES_NOTHING(cudaEventRecordWithFlags, (void *event, void *stream, unsigned flags))
DOES_NOTHING(cudaEventDestroy, (void *event))
DOES_NOTHING(cudaEventQuery, (void *event))

int cuInit(unsigned flags) { return 0; }
int cuDriverGetVersion(int *version) { *version = 13000; return 0; }
int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *active) { *flags = 0; *active = 0; return 0; }
int cuGetProcAddress_v2(const char *symbol, void **function, int version, unsigned long flags, void *status) {
  *function = strcmp(symbol, "cuDevicePrimaryCtxGetState") ? 0 : (void *)cuDevicePrimaryCtxGetState;
  return *function ? 0 : 500; /* CUDA_ERROR_NOT_FOUND */
}

/* vLLM's libraries only need these symbols to exist. */
#define IS_REFUSED(name) \
  int name(void) { return 801; } /* CUDA_ERROR_NOT_SUPPORTED */
IS_REFUSED(cuCtxGetCurrent)
IS_REFUSED(cuCtxSetCurrent)
IS_REFUSED(cuDeviceGetAttribute)
IS_REFUSED(cuDevicePrimaryCtxRetain)
IS_REFUSED(cuGetErrorString)
IS_REFUSED(cuMemAddressFree)
IS_REFUSED(cuMemAddressReserve)
IS_REFUSED(cuMemCreate)
IS_REFUSED(cuMemGetAllocationGranularity)
IS_REFUSED(cuMemMap)
IS_REFUSED(cuMemRelease)
IS_REFUSED(cuMemSetAccess)
IS_REFUSED(cuMemUnmap)
IS_REFUSED(cuPointerGetAttribute)
IS_REFUSED(cuTensorMapEncodeTiled)
