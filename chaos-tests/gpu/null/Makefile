# Builds the null CUDA runtime into OUT, for the PyTorch in the site-packages folder SITE, and
# the NCCL in the folder NCCL. run.sh calls this.

.DELETE_ON_ERROR:

nccl_code := $(shell sed -n 's/^.define NCCL_VERSION_CODE //p' $(NCCL)/include/nccl.h)
# Triton has the crt/ headers that CUDA's wheel leaves out.
flags := -std=c++20 -Wall -fPIC -DNCCL_CODE=$(nccl_code) -isystem $(SITE)/nvidia/cu13/include \
	-isystem $(SITE)/nvidia/cudnn/include -idirafter $(SITE)/triton/backends/nvidia/include
link := -shared -Wl,-Bsymbolic,--version-script=exports.map
objects = $(patsubst %.cpp,$(OUT)/%.o,$(1))
runtime := $(call objects,$(filter-out nccl.cpp,$(wildcard *.cpp))) $(OUT)/unsupported.o

# The soname keeps the real NCCL out.
$(OUT)/null-nccl/libnull.so: $(OUT)/nccl.o $(OUT)/unsupported-nccl.o $(runtime)
	mkdir -p $(@D)
	$(CXX) $(link) $^ -Wl,-soname,libnccl.so.2 -o $@.partial
	for name in libcuda.so.1 libnccl.so.2 libnvidia-ml.so.1; do ln -sf libnull.so $(@D)/$$name; done
	mv $@.partial $@

$(OUT)/real-nccl/libnull.so: $(call objects,$(wildcard real-nccl/*.cpp)) $(runtime)
	$(CXX) $(link) $^ $(NCCL)/lib/libnccl.so.2 -Wl,-rpath,$(NCCL)/lib -o $@.partial
	for name in libcuda.so.1 libnvidia-ml.so.1; do ln -sf libnull.so $(@D)/$$name; done
	mv $@.partial $@

$(OUT)/%.o: %.cpp
	mkdir -p $(@D)
	$(CXX) $(flags) -c $< -o $@

# Any other function that libtorch imports ends the process with its name.
imports := $(addprefix $(SITE)/torch/lib/lib,torch_cuda.so c10_cuda.so torch_nvshmem.so caffe2_nvrtc.so)
$(OUT)/unsupported.o: prefixes := cuda|cublas|cudnn|cu|nvml
$(OUT)/unsupported-nccl.o: prefixes := nccl|nvml
$(OUT)/unsupported.o $(OUT)/unsupported-nccl.o:
	{ nm --dynamic --undefined-only --just-symbols --without-symbol-versions $(imports); \
	  echo nvmlDeviceGetNvLinkRemoteDeviceType; echo nvmlDeviceGetNvLinkRemotePciInfo_v2; } \
	| grep -E '^($(prefixes))[A-Z]' | sort -u \
	| sed 's/.*/void unsupported(const char *); __attribute__((weak)) void &(void) { unsupported("&"); }/' \
	| $(CC) -fPIC -c -x c - -o $@
