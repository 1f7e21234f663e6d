! A random flow steepens into fronts by Burgers' equations, u_t + (u . grad) u = viscosity lap(u),
! in a periodic square. Each rank owns a rectangle of the grid.
!
! Usage: solver CELLS SEED FILE, where CELLS is 128 for a fine run and 32 for a coarse run. FILE
! gets snapshots of the velocity on the coarse grid, each with its subgrid term. With -DCLOSURE, a
! coarse run adds the exported network's prediction of that term.
program solver
  use mpi_f08
#ifdef CLOSURE
  use net_mod
#endif
  implicit none
#ifdef CLOSURE
  integer, parameter :: halo = max(1, NET_HALO)
#else
  integer, parameter :: halo = 1
#endif
  integer, parameter :: coarse = 32, snapshots = 20
  real(8), parameter :: pi = acos(-1d0), viscosity = 0.08d0, interval = 0.1d0
  real(8), allocatable :: u(:, :, :), middle(:, :, :) ! (x, y, component)
  real(8) :: dt
  integer :: cells, seed, ratio, steps, snapshot, step
  integer :: rank, ranks, dims(2), coords(2), first(2), n(2) ! first and n count coarse cells
  character(256) :: argument
  type(MPI_Comm) :: grid
  type(MPI_File) :: file

  call MPI_Init()
  if (command_argument_count() /= 3) error stop "usage: solver CELLS SEED FILE"
  call get_command_argument(1, argument)
  read (argument, *) cells
  call get_command_argument(2, argument)
  read (argument, *) seed
  if (cells < coarse .or. mod(cells, coarse) /= 0) error stop "CELLS must be a multiple of 32"
  ratio = cells / coarse

  call MPI_Comm_size(MPI_COMM_WORLD, ranks)
  dims = 0
  call MPI_Dims_create(ranks, 2, dims)
  call MPI_Cart_create(MPI_COMM_WORLD, 2, dims, [.true., .true.], .false., grid)
  call MPI_Comm_rank(grid, rank)
  call MPI_Cart_coords(grid, rank, 2, coords)
  if (coarse / maxval(dims) < halo) error stop "a subdomain must be at least as wide as the halo"
  first = coarse * coords / dims
  n = coarse * (coords + 1) / dims - first
#ifdef CLOSURE
  if (ratio /= 1) error stop "the closure belongs to the coarse grid"
  call load_weights("net.weights")
#endif

  call get_command_argument(3, argument)
  call open_output(trim(argument))
  u = draw_flow()
  steps = 4 + 2 * ratio**2
  dt = interval / steps
  do snapshot = 0, snapshots
    call record()
    if (snapshot == snapshots) exit
    do step = 1, steps ! the midpoint rule
      middle = u + dt / 2 * tendency(u)
      u = u + dt * tendency(middle)
    end do
  end do
  call MPI_File_close(file)
  call MPI_Finalize()

contains

  function tendency(velocity) result(rate)
    real(8), intent(in) :: velocity(:, :, :)
    real(8), allocatable :: rate(:, :, :), padded(:, :, :)
#ifdef CLOSURE
    real(8) :: subgrid(n(1), n(2), NET_OUTPUTS)
#endif
    call exchange_halo(velocity, padded)
    rate = resolved_terms(padded, cells)
#ifdef CLOSURE
    call net_predict_subdomain(padded, subgrid, start=first + 1, whole=[coarse, coarse])
    rate = rate + subgrid
#endif
  end function

  ! Advection and diffusion by central differences, on a grid of `width` cells
  function resolved_terms(v, width) result(rate)
    real(8), intent(in) :: v(1 - halo:, 1 - halo:, :)
    integer, intent(in) :: width
    real(8) :: rate(size(v, 1) - 2 * halo, size(v, 2) - 2 * halo, 2), dx
    integer :: i, j, k
    dx = 2 * pi / width
    do concurrent (k = 1:2, j = 1:size(rate, 2), i = 1:size(rate, 1))
      rate(i, j, k) = viscosity / dx**2 * (v(i + 1, j, k) + v(i - 1, j, k) + v(i, j + 1, k) &
        + v(i, j - 1, k) - 4 * v(i, j, k)) - (v(i, j, 1) * (v(i + 1, j, k) - v(i - 1, j, k)) &
        + v(i, j, 2) * (v(i, j + 1, k) - v(i, j - 1, k))) / (2 * dx)
    end do
  end function

  ! The exchange along y includes the halo along x, and so fills the corners.
  subroutine exchange_halo(own, v)
    real(8), intent(in) :: own(:, :, :)
    real(8), allocatable, intent(out) :: v(:, :, :)
    integer :: nx, ny
    nx = size(own, 1)
    ny = size(own, 2)
    allocate (v(1 - halo:nx + halo, 1 - halo:ny + halo, 2))
    v(1:nx, 1:ny, :) = own
    v(:0, 1:ny, :) = shift(v(nx - halo + 1:nx, 1:ny, :), 0, 1)
    v(nx + 1:, 1:ny, :) = shift(v(1:halo, 1:ny, :), 0, -1)
    v(:, :0, :) = shift(v(:, ny - halo + 1:ny, :), 1, 1)
    v(:, ny + 1:, :) = shift(v(:, 1:halo, :), 1, -1)
  end subroutine

  function shift(sent, axis, direction) result(received)
    real(8), intent(in) :: sent(:, :, :)
    integer, intent(in) :: axis, direction
    real(8) :: received(size(sent, 1), size(sent, 2), 2)
    integer :: from, to
    call MPI_Cart_shift(grid, axis, direction, from, to)
    received = sent
    call MPI_Sendrecv_replace(received, size(sent), MPI_DOUBLE_PRECISION, to, 0, from, 0, grid, &
      MPI_STATUS_IGNORE)
  end function

  function coarsen(fine) result(mean)
    real(8), intent(in) :: fine(:, :, :)
    real(8) :: mean(n(1), n(2), 2)
    integer :: i, j
    mean = 0
    do j = 1, ratio
      do i = 1, ratio
        mean = mean + fine(i::ratio, j::ratio, :) / ratio**2
      end do
    end do
  end function

  ! The subgrid term is the part of the mean tendency that the coarse differences miss.
  subroutine record()
    real(8), allocatable :: padded(:, :, :)
    real(8) :: fields(n(1), n(2), 4)
    fields(:, :, 1:2) = coarsen(u)
    call exchange_halo(fields(:, :, 1:2), padded)
    fields(:, :, 3:4) = coarsen(tendency(u)) - resolved_terms(padded, coarse)
    call MPI_File_write_all(file, fields, size(fields), MPI_DOUBLE_PRECISION, MPI_STATUS_IGNORE)
  end subroutine

  subroutine open_output(path)
    character(*), intent(in) :: path
    type(MPI_Datatype) :: part
    call MPI_Type_create_subarray(2, [coarse, coarse], n, first, MPI_ORDER_FORTRAN, &
      MPI_DOUBLE_PRECISION, part)
    call MPI_Type_commit(part)
    call MPI_File_set_errhandler(MPI_FILE_NULL, MPI_ERRORS_ARE_FATAL)
    call MPI_File_open(grid, path, MPI_MODE_CREATE + MPI_MODE_WRONLY, MPI_INFO_NULL, file)
    call MPI_File_set_view(file, 0_MPI_OFFSET_KIND, MPI_DOUBLE_PRECISION, part, "native", &
      MPI_INFO_NULL)
  end subroutine

  ! Long waves with random phases, averaged over each cell
  function draw_flow() result(flow)
    real(8) :: flow(ratio * n(1), ratio * n(2), 2), phase, amplitude, dx
    integer :: i, j, k, kx, ky
    integer(8) :: state
    dx = 2 * pi / cells
    state = 1 + 7919 * seed
    flow = 0
    do k = 1, 2
      do ky = 0, 3
        do kx = merge(1, -3, ky == 0), 3
          state = mod(48271 * state, 2147483647_8)
          phase = 2 * pi * state / 2147483647
          amplitude = 0.3d0 / hypot(1d0 * kx, 1d0 * ky) * sinc(kx * dx / 2) * sinc(ky * dx / 2)
          do concurrent (j = 1:size(flow, 2), i = 1:size(flow, 1))
            flow(i, j, k) = flow(i, j, k) + amplitude * cos(phase + dx * &
              (kx * (ratio * first(1) + i - 0.5d0) + ky * (ratio * first(2) + j - 0.5d0)))
          end do
        end do
      end do
    end do
  end function

  real(8) function sinc(x)
    real(8), intent(in) :: x
    sinc = 1
    if (abs(x) > 0) sinc = sin(x) / x
  end function

#ifdef CLOSURE
  ! Only rank 0 reads the file, so that thousands of ranks do not load the file system.
  subroutine load_weights(path)
    character(*), intent(in) :: path
    character, allocatable :: content(:)
    integer :: bytes, unit
    if (rank == 0) then
      open (newunit=unit, file=path, access="stream", action="read", status="old")
      inquire (unit, size=bytes)
    end if
    call MPI_Bcast(bytes, 1, MPI_INTEGER, 0, grid)
    allocate (content(bytes))
    if (rank == 0) then
      read (unit) content
      close (unit)
    end if
    call MPI_Bcast(content, bytes, MPI_CHARACTER, 0, grid)
    if (net_load_memory(content) /= 0) error stop "the weights are damaged, or of another network"
  end subroutine
#endif
end program
