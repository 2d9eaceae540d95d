# Eight computations side by side.
all: o1 o2 o3 o4 o5 o6 o7 o8
	@cat $^ | sort
o%:
	@awk 'BEGIN { x = $*; for (i = 0; i < 1000000; i++) x = (x * 48271) % 2147483647; print $*, x }' > $@
clean:
	@rm -f o?
